# An example: a web server that every host publishes. Delete this file to remove it.
{
  services.blixard.vms.web = {
    # Several replicas start fresh every time. A VM with one replica keeps its files.
    replicas = 2;
    service.publish = [ { port = 80; } ];
    config = {
      # With its host's Nix store, a change copies only what has changed, instead of a new image of about 200 MB to each host.
      # But the guest can then read that whole store, with the configuration of the host and of every other VM.
      # microvm.shares = [ { source = "/nix/store"; mountPoint = "/nix/.ro-store"; tag = "store"; proto = "virtiofs"; } ];
      services.caddy = {
        enable = true;
        virtualHosts.":80".extraConfig = ''respond "hello from {system.hostname}"'';
      };
    };
  };
}
