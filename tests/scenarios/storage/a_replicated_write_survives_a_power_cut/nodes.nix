import ../a_replicated_vm_survives_its_host/nodes.nix
