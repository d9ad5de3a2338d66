{ cluster }:
let
  receiver = "http://192.168.1.254:8080";
  host.services.blixard.notifications = {
    delaySeconds = 10;
    targets.hook = {
      type = "webhook";
      url = "${receiver}/hook";
      tokenFile = "/var/lib/hook-token";
    };
    webUrl = "https://blixard.example.org";
    targets.hook-chat = {
      type = "webhook";
      url = "${receiver}/chat";
      method = "PUT";
      headers.X-Room = "operations";
      body = {
        content = "{{title}} {{url}}";
        mentions = { };
        thread = null;
      };
    };
    targets.phone = {
      type = "ntfy";
      url = "${receiver}/topic";
    };
    targets.mail = {
      type = "command";
      # /var/spool is read-only for the agent. The shell, not systemd, must expand the variable.
      command = [
        "/bin/sh"
        "-c"
        "cat > /var/spool/mail-\${BLIXARD_STATUS}-\${UNSET:-message}"
      ];
    };
    heartbeat = {
      url = "${receiver}/ping";
      intervalSeconds = 2;
    };
  };
in
cluster {
  hosts = {
    alpha = host;
    beta = host;
    gamma = host;
  };
  vms.web = {
    replicas = 2;
    minHealthySeconds = 0;
  };
}
