import ../a_copy_rehearses_an_update/nodes.nix
