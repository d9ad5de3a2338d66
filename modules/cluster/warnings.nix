# Warnings about what a VM declares and the cluster cannot honour. Each names the fix. What cannot work at all, can lose data or
# opens something is never a warning: assertions.nix refuses it.
{ config, lib, ... }:
let
  inherit (lib)
    any
    elem
    filter
    hasInfix
    hasPrefix
    optional
    ;
  cfg = config.services.blixard;
  eachVm = import ../lib/each-vm.nix cfg;
  isStated = import ../lib/is-stated.nix { inherit lib; };
  inherit (import ../lib/host-paths.nix { inherit lib; }) isHidden isInStore isOfSecrets;
  ofHypervisor = import ./hypervisor-warnings.nix { inherit lib; };
  ofReadiness = import ./readiness-warnings.nix { inherit lib; };
  ofSecrets = import ./secret-warnings.nix { inherit lib; };

  ofIdentity =
    name: vm:
    let
      guest = vm.evaluated.config;
      declared = guest.networking.hostName;
      actual = if vm.hostName == null then "${name}-0" else vm.hostName;
      hasParameter = key: any (hasPrefix "systemd.${key}=") guest.microvm.kernelParams;
      # guests.nix defines the VM's name as a default.
      statesHostName =
        vm.evaluated.options.networking.hostName.highestPrio < (lib.mkDefault null).priority
        && !elem declared [
          ""
          actual
        ];
    in
    optional statesHostName ''
      the guest sets networking.hostName = "${declared}", but boots as "${actual}".
      ${
        if vm.replicas == 1 then
          ''Set the VM's option hostName = "${declared}", or remove networking.hostName from its config.''
        else
          "Remove networking.hostName from its config: each replica has its own host name."
      }
    ''
    ++ optional (hasParameter "hostname") ''
      the kernel parameter systemd.hostname is overridden, and the guest boots as "${actual}".
      Remove the parameter, and set the VM's option hostName.
    ''
    ++
      optional
        (
          hasParameter "machine_id"
          || guest.microvm.machineId == null && guest.environment.etc.machine-id.enable or false
        )
        ''
          the guest sets a machine ID in /etc/machine-id or on the kernel command line, which the cluster's machine ID overrides.
          Set microvm.machineId in its config instead, written as a UUID. That requires a single replica.
        '';

  ofNetwork =
    vm:
    let
      guest = vm.evaluated.config;
      networks = import ../guest/guest-networks.nix { inherit lib; };
      own = networks.own guest;
      first = ''systemd.network.networks."${lib.head (lib.attrNames own)}"'';
      isInferred = !vm.stated.clusterAddresses && own != { };
      hasLanAddress = lib.subtractLists vm.network vm.addresses != [ ];
      hasRange = any (
        interface:
        elem interface.type [
          "bridge"
          "tap"
        ]
        && cfg.rendered.networks ? ${if interface.bridge == null then "default" else interface.bridge}
      ) guest.microvm.interfaces;
    in
    optional (hasLanAddress && !guest.systemd.network.enable) ''
      the VM gets an address from the cluster, but its guest does not run systemd-networkd, so nothing configures that address.
      Set networking.useNetworkd = true in its config, or the VM's option clusterAddresses = false.
    ''
    ++ optional (vm.network != [ ] && !guest.systemd.network.enable && !guest.networking.useDHCP) ''
      its guest runs neither systemd-networkd nor a DHCP client, so nothing configures its private network.
      Set networking.useNetworkd = true in its config.
    ''
    ++ optional (isInferred && hasLanAddress) ''
      the address from the cluster takes precedence over ${first} in the guest.
      Set the VM's option clusterAddresses to false to use that network, or to true to confirm the cluster's address.
    ''
    ++
      optional
        (
          isInferred
          && hasRange
          && !vm.clusterAddresses
          && lib.all (networks.isDoubtful guest) (lib.attrValues own)
        )
        ''
          the VM gets no address from the cluster, because ${first} in the guest might apply to its network interface.
          Set the VM's option clusterAddresses to true if that network is for another device, or to false to confirm.
        ''
    ++ optional (vm.replicas > 1 && any (port: port.from == "host") guest.microvm.forwardPorts) ''
      all replicas forward the same host ports, so a second replica on one host fails to start.
      Use an interface of type "tap" instead of microvm.forwardPorts.
    '';

  # script → what replaces it
  hostScripts =
    let
      taps = ''To attach a tap to another bridge, declare it with type = "bridge" and bridge = "NAME"; otherwise it joins the host's default bridge. To configure it on the host yourself, set the VM's options host, keepInterfaceNames and unbridgedInterfaces.'';
      macvtaps = "Declare the link and mode in microvm.interfaces, and do anything else in the host's configuration.";
    in
    {
      tap-up = taps;
      tap-down = taps;
      macvtap-up = macvtaps;
      macvtap-down = macvtaps;
      pci-setup = "Declare the device in microvm.devices, and do anything else in the host's configuration.";
      virtiofsd-run = "Use microvm.virtiofsd.extraArgs, or extraArgs of the share.";
    };

  # microvm.nix's host module acts on these. Blixard does not use that module.
  ofHostModule =
    vm:
    let
      inherit (vm.evaluated.config) microvm;
      options = vm.evaluated.options.microvm;
      byUser =
        option:
        filter (
          definition: !hasInfix "/nixos-modules/microvm" (toString definition.file)
        ) option.definitionsWithLocations;
      isCustom =
        script: _:
        microvm.binScripts ? ${script}
        && any ({ value, ... }: value ? ${script}) (byUser options.binScripts);
      ownSockets = filter (share: share.socket != null && hasPrefix "/" share.socket) microvm.shares;
    in
    lib.mapAttrsToList (script: fix: ''
      the guest defines microvm.binScripts.${script}, which is never run: hosts do not run a runner's scripts as root.
      ${fix}
    '') (lib.filterAttrs isCustom hostScripts)
    ++ optional (isStated options.declaredRunner || byUser options.runner != [ ]) ''
      the guest overrides microvm.declaredRunner or microvm.runner, but each replica's runner is built from microvm.hypervisor.
      Use microvm.hypervisor and microvm.preStart, or list prebuilt runners in the VM's option runners.
    ''
    ++ optional (isStated options.socket && microvm.socket != null) ''
      microvm.socket = "${microvm.socket}" is ignored: the control socket is INSTANCE.sock in the VM's working directory.
      Remove microvm.socket from its config.
    ''
    ++ map (share: ''
      the socket ${share.socket} of the share "${share.tag}" is ignored: the host starts virtiofsd on its own socket.
      Remove the share's socket, and any daemon that you start for it.
    '') ownSockets
    ++ optional microvm.registerWithMachined ''
      microvm.registerWithMachined has no effect: VMs are not registered with systemd-machined.
      Remove it, and use `blixard status` and `blixard ssh` instead of machinectl.
    ''
    ++ optional microvm.graphics.enable ''
      microvm.graphics.enable requires a display or a GPU, and the VM's unit has access to neither.
      Remove it, or pass a GPU through with microvm.devices and the VM's option host.
    '';

  ofHostFiles =
    vm:
    let
      inherit (vm.evaluated.config) microvm;
      # With labels, the operator has already selected suitable hosts.
      runsAnywhere = vm.host == null && vm.requires == { };
      directories = filter (
        share:
        share.proto == "9p"
        && share.readOnly
        && hasPrefix "/" share.source
        && !isInStore share.source
        && !vm.isOnSharedStorage share.source
      ) microvm.shares;
      isUnchecked = _: path: !lib.isPath path && !isInStore path && !elem "file:${path}" vm.needs;
    in
    lib.optionals runsAnywhere (
      map (share: ''
        the VM reads ${share.source} from whichever host it runs on, and nothing checks that a host has that directory.
        ${
          if isHidden share.source then
            "VMs cannot see that directory unless they are pinned. Move it to a directory such as /srv, or set the VM's option host."
          else
            "Set proto = \"virtiofs\" in the share, which places the VM only on hosts that have it. Alternatively, set the VM's option host or requires."
        }
      '') directories
      ++ lib.mapAttrsToList (credential: path: ''
        microvm.credentialFiles.${credential} is not considered in placement, so the VM may be placed on a host without ${path}, where it fails to start.
        Use the VM's option credentials.${credential} = "${path}" instead, which places it only on hosts that have the file.
      '') (lib.filterAttrs isUnchecked microvm.credentialFiles)
    )
    ++ map (share: ''
      sops-nix and agenix replace ${share.source} at every switch of the host, and the share "${share.tag}" is then empty until the VM restarts.
      Replace the share with the VM's option credentials."FILE" = "${lib.removeSuffix "/" share.source}/FILE" for each FILE, which the guest reads from /run/credstore/FILE.
    '') (filter (share: isOfSecrets share.source) vm.directoryShares)
    ++
      optional
        (
          (vm.storeShare != null || vm.directoryShares != [ ])
          && microvm.virtiofsd.inodeFileHandles == "mandatory"
        )
        ''
          microvm.virtiofsd.inodeFileHandles = "mandatory" is ignored: the daemons of an unpinned VM's shares run without privileges.
          Remove it, or set the VM's option host.
        '';

  ofVolumes =
    vm:
    let
      inherit (vm.evaluated.config) microvm;
      local = filter (
        volume: !hasPrefix "/" volume.image && vm.sharedStorage.mountPoint == null
      ) vm.persistentVolumes;
      isOverlay =
        volume: microvm.writableStoreOverlay != null && volume.mountPoint == microvm.writableStoreOverlay;
      isPortable = vm.host == null && vm.failover == "automatic" && vm.volumes.replicas == 1;
    in
    optional (isPortable && vm.diskMiB > 0 && local != [ ] && lib.all isOverlay local) ''
      only the writable store overlay prevents the VM from failing over.
      Set the VM's option scratchVolumes = [ "${(lib.head local).image}" ], or failover = "manual" to keep the overlay's contents.
    '';

  ofUpdates =
    vm:
    let
      guest = vm.evaluated.config;
      canSwitch = vm.config == null || (!guest.microvm.storeOnDisk && guest.blixard ? ready);
    in
    optional (vm.updatePolicy == "live" && !canSwitch) ''
      updatePolicy = "live" restarts the VM, as "rolling" does: the guest has its own store, or does not allow its host to log in.
      Share the host's store, and leave the VM's option guestModule on.
    '';

  # The default is "automatic" too, and then means "where possible".
  ofFailover =
    vm:
    let
      cannot = reason: fix: [
        ''
          failover = "automatic" has no effect, because ${reason}.
          ${fix}, or remove failover.
        ''
      ];
    in
    lib.optionals (vm.stated.failover && vm.failover == "automatic") (
      if vm.host != null then
        cannot "the VM is pinned to ${vm.host}" "Remove the VM's option host"
      else if vm.diskMiB > 0 && vm.volumes.replicas == 1 then
        cannot "only one host has the VM's volumes" "Set the VM's option volumes.replicas = 2"
      else if vm.sharedStorage.mountPoint != null && vm.sharedStorage.fencing == "none" then
        cannot "an unreachable host could still write to the shared storage" ''Set the VM's option sharedStorage.fencing = "reset"''
      else
        [ ]
    );

  ofNotification =
    vm:
    let
      # A runner that is only a store path has no attributes.
      mayNotify = !vm.stated.hypervisor || vm.hypervisor == "cloud-hypervisor";
    in
    optional
      (vm.stated.notifies && vm.notifies && !((lib.head vm.runners).supportsNotifySocket or mayNotify))
      ''
        notifies is set, but this ${vm.hypervisor} runner sends no boot notification, so the VM is killed at its start timeout unless it passes a health check.
        Remove notifies, and set the VM's option ready. Only cloud-hypervisor with microvm.vsock.cid sends the notification.
      '';

  ofChecks =
    vm:
    lib.concatMap (
      check:
      optional (vm.${check} == null && any (value: value != null) (lib.attrValues vm.checks.${check})) ''
        checks.${check} has no effect, because the VM has no such check.
        Set the VM's option ${check}, or remove checks.${check}.
      ''
    ) (lib.attrNames vm.checks);

  ofVm =
    name: vm:
    map (text: "services.blixard.vms.${name}: ${text}") (
      lib.optionals (vm.config != null) (
        ofIdentity name vm
        ++ ofNetwork vm
        ++ ofHostModule vm
        ++ ofHostFiles vm
        ++ ofVolumes vm
        ++ ofSecrets vm
        ++ ofReadiness vm
      )
      ++ lib.optionals (vm.config != null || vm.runners != [ ]) (ofHypervisor vm ++ ofNotification vm)
      ++ ofFailover vm
      ++ ofUpdates vm
      ++ ofChecks vm
    );
in
{
  services.blixard.ownParts = eachVm (name: vm: { warnings = ofVm name vm; });
}
