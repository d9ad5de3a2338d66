# Hosts that use the options of the release with feature level 6. Never edit them: agent/tests/released/6/module has what
# that release rendered for them, and a test compares it with what tests/render writes today.
_:
let
  runner = name: "/nix/store/0c6kzph7l0dcbfmjap64f0czdafn3b7x-microvm-${name}";
  host = name: settings: {
    imports = [ { services.blixard = settings; } ];
    networking.hostName = name;
    services.blixard = {
      enable = true;
      settings.cluster.servers = [ "alpha@192.168.1.1:7420" ];
    };
  };
in
{
  # Every option that reaches the manifest, a command line or the configuration of a server.
  alpha = host "alpha" {
    clusterSecretFile = "/run/secrets/cluster";
    nextClusterSecretFile = "/run/secrets/next-cluster";
    backups.directory = "/srv/backup";
    metrics.enable = true;
    traces.endpoint = "http://127.0.0.1:4317";
    web = {
      enable = true;
      certificateFile = "/run/secrets/web.crt";
      keyFile = "/run/secrets/web.key";
    };
    settings = {
      node.labels.zone = "a";
      node.role = "server";
      fence.watchdog = "none";
      resources = {
        cpus = 8;
        memory_mib = 16384;
        disk_mib = 65536;
        reserve.cpus = 1;
      };
      vms.bridge = "br0";
    };
    tasks.report = {
      command = [ "make-report" ];
      schedule = "daily";
      overlap = "wait";
      memoryMiB = 64;
      timeoutSeconds = 600;
      retries = 2;
      requires.zone = "a";
    };
    cluster = {
      servers = 5;
      lease = "relaxed";
      adopt = "most-hosts";
      updatePolicy = "manual";
      updatesPerHost = 2;
      keepTasksSeconds = 86400;
      replaceServersAfterSeconds = 600;
    };
    nodes.gamma.publicKey = "MCowBQYDK2VwAyEAGb9ECWmEzf6FQbrBZ9w7lshQhqowtrbLDFw4rXAxZuE=";
    networks.default.addresses = [
      "192.168.1.200-192.168.1.220/24"
      "fd00::100-fd00::1ff/64"
    ];
    vms.db = {
      runners = [ (runner "db-0") ];
      hypervisor = "cloud-hypervisor";
      vcpus = 2;
      memoryMiB = 2048;
      memoryOverheadMiB = 100;
      hotplugMiB = 1024;
      diskMiB = 4096;
      kvm = false;
      host = "alpha";
      requires.zone = "a";
      restart = "on-failure";
      notifies = true;
      failover = "manual";
      priority = 900;
      updatePolicy = "onRestart";
      ready = "tcp://192.168.1.21:5432";
      live = "http://192.168.1.21/health";
      minHealthySeconds = 60;
    };
    vms.web = {
      runners = [
        (runner "web-0")
        (runner "web-1")
      ];
      vcpus = 1;
      memoryMiB = 512;
      minAvailable = 1;
    };
  };

  # Defaults only: its manifest is of the first feature level.
  beta = host "beta" {
    clusterTokenFile = "/run/secrets/token";
    settings.node.address = "192.168.1.2:7420";
    vms.web = {
      runners = [ (runner "web-0") ];
      vcpus = 1;
      memoryMiB = 512;
    };
  };

  gamma = host "gamma" {
    nodeKeyFile = "/run/secrets/node-key";
    settings = {
      node.address = "192.168.1.3:7420";
      node.role = "worker";
      cluster.authority = "77777777777777777777777777777777:8888888888888888888888888888888888888888888888888888888888888888";
    };
    cluster.lease = {
      leaseMs = 20000;
      renewMs = 2000;
      killMs = 5000;
      waitMs = 30000;
    };
    vms = { };
  };
}
