# The test guest. It serves a line with the instance name over HTTP on its own address.
{
  # the VM's name
  name,
  # the number of replicas that need an address
  replicas,
}:
{
  config,
  lib,
  pkgs,
  ...
}:
let
  # 192.168.1.N of replica 0; replica K adds K. The same as in ../prelude.py.
  first =
    {
      web = 100;
      db = 110;
      huge = 120;
      shop = 170;
      assets = 190;
    }
    .${name};
  # Like ../rig/microvm/guest/init-answers.
  initAnswers = pkgs.writeShellScript "init-answers" ''
    ${config.systemd.package}/bin/systemctl show --property=Version > /dev/null || exit
    printf 'Content-Type: text/plain\r\n\r\n%s\n' "$(< /proc/sys/kernel/hostname)"
  '';
in
{
  system.stateVersion = lib.trivial.release;
  microvm = {
    hypervisor = "qemu";
    vcpu = 1;
    mem = 512;
    interfaces = [
      {
        type = "tap";
        id = "vm-${name}";
        mac = "02:00:00:00:01:${lib.toLower (lib.toHexString first)}";
      }
    ];
  };
  networking.firewall.allowedTCPPorts = [ 80 ];
  services.getty.autologinUser = "root";
  systemd.network.networks = lib.listToAttrs (
    lib.genList (k: {
      name = "10-${name}-${toString k}";
      value = {
        matchConfig = {
          Host = "${name}-${toString k}";
          Type = "ether";
        };
        address = [ "192.168.1.${toString (first + k)}/24" ];
      };
    }) replicas
  );
  # Includes the boot ID, to distinguish runs of the guest.
  systemd.services.http = {
    description = "Answer with the host's name";
    wantedBy = [ "multi-user.target" ];
    script = ''
      install -D ${initAnswers} /run/www/cgi-bin/init
      echo "hello from $(cat /proc/sys/kernel/hostname), boot $(cat /proc/sys/kernel/random/boot_id)" > /run/www/index.html
      exec ${pkgs.busybox}/bin/httpd -f -p 80 -h /run/www
    '';
  };
}
