# Tests what services add to guests and hosts, and what the build refuses. Fails with the cases whose result differs.
{
  lib,
  pkgs,
  runCommand,
  # microvm.nix's source
  microvm,
}:
let
  inherit (import ./network-hosts.nix { inherit lib microvm pkgs; })
    alone
    base
    case
    nixos
    refuses
    ;

  web = service: {
    inherit service;
    network = "backend";
    ready = "tcp://:80";
    stateless = true;
    config.system = base.system;
  };
  manifestOf = service: (alone { vms.web = web service; }).services.blixard.rendered.manifest;
  plain = manifestOf { };
  published = manifestOf { publish = [ { port = 80; } ]; };
  prebuilt = publish: {
    service = { inherit publish; };
    ready = "tcp://10.0.0.100:80";
    runners = [ "/nix/store/00000000000000000000000000000000-web" ];
    hypervisor = "qemu";
    vcpus = 1;
    memoryMiB = 128;
  };
  at = address: port: { inherit address port; };
  onLan =
    publish: module:
    nixos {
      imports = [ module ];
      services.blixard.networks = lib.mkForce { };
      services.blixard.vms.web = prebuilt publish;
    };
  withDocker = onLan [ (at "10.0.0.80" 22) (at null 8080) ] {
    services.openssh.enable = true;
    services.blixard.settings.vms.bridge = "br0";
    virtualisation.docker.enable = true;
    boot.kernel.sysctl."net.bridge.bridge-nf-call-iptables" = 0;
  };

  floating = "10.0.0.80";
  keeping =
    publish:
    web {
      inherit publish;
      keepClientAddress = true;
    };
  refusesAsRelay =
    service:
    lib.any (each: !each.assertion && lib.hasInfix "open relay" each.message)
      (alone { vms.web = web service; }).assertions;
  udp = published: published // { protocol = "udp"; };
  public = alone {
    networks.backend.private.hostPorts.tcp = [ 443 ];
    vms.web = lib.recursiveUpdate (keeping [ (at floating "10000-19999") ]) {
      service.outboundAddress = floating;
    };
    vms.other = web { publish = [ (at floating 20000) ]; };
  };

  failures = lib.runTests {
    testThePublicOptionsAreAccepted = refuses [ ] public;
    testThePublicOptionsReachTheManifest =
      let
        inherit (public.services.blixard.rendered) privateNetworks services;
      in
      case
        [
          true
          floating
          true
          10000
          19999
          { tcp = [ 443 ]; }
        ]
        [
          services.web.keepClientAddress
          services.web.outboundAddress
          services.other.sharesAddresses
          (lib.head services.web.publish).guestPort
          (lib.head services.web.publish).lastPort
          privateNetworks.backend.hostPorts
        ];
    testSmtpAndDnsNeedAChoice = case [ true true false false false ] (
      map refusesAsRelay [
        { publish = [ { port = 25; } ]; }
        {
          publish = [
            {
              port = 5353;
              guestPort = 53;
              protocol = "udp";
            }
          ];
        }
        {
          publish = [ { port = 25; } ];
          keepClientAddress = false;
        }
        { publish = [ { port = 80; } ]; }
        { publish = [ (udp { port = 25; }) ]; }
      ]
    );
    testFaultyPublicServices =
      refuses
        [
          "passes the VM's host"
          "\"90-80\" is not a range"
          "cannot lead to 80"
          "outboundAddress requires one replica"
          "Publish a port on 10.0.0.81"
          "port 25/tcp of 10.0.0.80 is published more than once, by web and mail"
          "cannot follow mail and web"
          "differ in service.failover"
        ]
        (alone {
          vms.lan = lib.recursiveUpdate (prebuilt [ (at null "90-80") ]) {
            service.keepClientAddress = true;
          };
          vms.mail = keeping [ (at floating 25) ];
          vms.web = lib.recursiveUpdate (keeping [ (at floating "20-29" // { guestPort = 80; }) ]) {
            replicas = 2;
            service.failover = "manual";
            service.outboundAddress = "10.0.0.81";
          };
        });
    testFaultyHostPortsAndProviders =
      refuses
        [
          "must not reach port 7420"
          "must not reach port 7425"
          "7420/tcp: the agent"
          "\"10.0.0.80/32\" is not an IPv4 address"
        ]
        (nixos {
          services.blixard = {
            networks.backend.private.hostPorts = {
              tcp = [
                22
                7420
              ];
              udp = [ 7425 ];
            };
            providerAddresses."10.0.0.80/32".program = "/run/route";
            vms.web = prebuilt [ (at null "7000-7422") ];
          };
        });
    testOnlyTheGuestsPortsChangeTheVm =
      case published.vms
        (manifestOf { publish = [ (at floating 8080 // { guestPort = 80; }) ]; }).vms;
    testPublishedPortsAreOpenInTheGuest =
      let
        host = alone {
          vms.web = web {
            publish = [
              (at null 8080 // { guestPort = 80; })
              (at floating "9000-9009")
              (udp (at floating 443))
              (udp (at null "10000-19999"))
            ];
          };
        };
        inherit (host.services.blixard.vms.web.evaluated.config.networking) firewall;
        ranges = map (range: "${toString range.from}-${toString range.to}");
      in
      case
        [
          [ 80 ]
          [ "9000-9009" ]
          true
          [ "10000-19999" ]
        ]
        [
          (lib.remove 7426 firewall.allowedTCPPorts)
          (ranges firewall.allowedTCPPortRanges)
          (lib.elem 443 firewall.allowedUDPPorts)
          (ranges firewall.allowedUDPPortRanges)
        ];
    testAPortThatTheGuestRestrictsStaysRestricted =
      let
        host = alone {
          vms.web =
            lib.recursiveUpdate
              (web {
                publish = map (at floating) [
                  80
                  443
                  5432
                  6379
                  8001
                  "9000-9009"
                ];
              })
              {
                config.networking.firewall = {
                  extraInputRules = "ip saddr 10.80.0.0/24 tcp dport 5432 accept";
                  extraCommands = "iptables -A nixos-fw -p tcp --dport 9000:9009 -s 192.0.2.80 -j ACCEPT";
                  interfaces.wg0 = {
                    allowedTCPPorts = [ 6379 ];
                    allowedTCPPortRanges = [
                      {
                        from = 8000;
                        to = 8009;
                      }
                    ];
                    allowedUDPPorts = [ 443 ];
                  };
                };
              };
        };
        inherit (host.services.blixard.vms.web.evaluated.config.networking) firewall;
      in
      case [ 80 443 ] (lib.remove 7426 firewall.allowedTCPPorts ++ firewall.allowedTCPPortRanges);
    testTheLoginPortCannotBePublished = refuses [ "TCP port 7426 of the guest" ] (alone {
      vms.web = web { publish = [ (at floating "7000-7999") ]; };
    });
    testTheDefaults = case {
      network = "backend";
      internal = false;
      leaveSeconds = 2;
      failover = "automatic";
      publish = [
        (
          at null 80
          // {
            guestPort = 80;
            protocol = "tcp";
          }
        )
      ];
    } published.services.web;
    testEnablingRestartsTheGuest = case true (
      (manifestOf { enable = true; }).vms.web.runners != plain.vms.web.runners
    );
    testFaultyServices =
      refuses
        [
          "enable requires a private network"
          "without cloud-init"
          "addresses of the replicas are not known"
          "port 80/tcp of the hosts is published more than once, by lan and unknown"
        ]
        (alone {
          vms.lan = lib.recursiveUpdate (prebuilt [
            (at null 80)
            (at "10.0.0.80" 80)
          ]) { service.enable = true; };
          vms.unknown =
            prebuilt [
              (at null 80)
              (at "10.0.0.80" 81)
            ]
            // {
              ready = "tcp://:80";
              runners = [ "/nix/store/00000000000000000000000000000000-other" ];
            };
          vms.appliance = {
            pkgs = import pkgs.path { system = "x86_64-linux"; };
            image.sizeMiB = 1024;
            vcpus = 1;
            memoryMiB = 512;
            network = "backend";
            service.enable = true;
          };
        });
    testWhatTheHostUses =
      refuses
        [
          "22/tcp: OpenSSH"
          "7420/tcp: the agent"
          "the relay listens"
          "443/tcp: the firewall"
          "10.0.1.1 of web belongs to a host"
          "br_netfilter"
        ]
        (
          onLan
            (
              map (at null) [
                22
                443
                7420
                7424
              ]
              ++ [ (at "10.0.1.1" 80) ]
            )
            {
              services.openssh.enable = true;
              networking.firewall.allowedTCPPorts = [ 443 ];
              virtualisation.docker.enable = true;
            }
        );
    testAProxyMayHaveTheSamePortForIpv6 = refuses [ ] (
      onLan [ (at null 443) ] {
        networking.firewall.allowedTCPPorts = [ 443 ];
        systemd.sockets.proxy = {
          listenStreams = [ "[::]:443" ];
          socketConfig.BindIPv6Only = "ipv6-only";
        };
      }
    );
    testAFloatingAddressHasPortsOfItsOwn = refuses [ ] withDocker;
    testTheHostForwardsAndOpensNoPort = case true (
      withDocker.boot.kernel.sysctl."net.ipv4.conf.all.forwarding"
      && lib.hasInfix "-o br0 -m conntrack --ctstate DNAT" withDocker.systemd.services.blixard-forward.script
      && !lib.elem 8080 withDocker.networking.firewall.allowedTCPPorts
    );
  };
in
if failures == [ ] then runCommand "services" { } "touch $out" else throw (builtins.toJSON failures)
