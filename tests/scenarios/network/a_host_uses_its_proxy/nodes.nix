# Only the proxy can reach these names. Its password has a character that systemd treats specially.
{ cluster }:
cluster {
  hosts.alpha = {
    networking.proxy.default = "http://alpha:p%40ss@192.168.1.254:8080";
    services.blixard = {
      backups.restic = {
        repository = "rest:http://backup.invalid/";
        passwordFile = "/etc/blixard/cluster-secret";
      };
      notifications.targets.hook = {
        type = "webhook";
        url = "http://hook.invalid/";
      };
      notifications.targets.script = {
        type = "command";
        command = [
          "/bin/sh"
          "-c"
          "base64 | curl --silent --show-error --fail --data-binary @- http://script.invalid/"
        ];
      };
    };
  };
}
