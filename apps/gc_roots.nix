# Turns a value into the text that gc_roots.py reads: a store path that refers to everything in the value, and the value's JSON.
#
# Nix protects what an evaluation has added to the store only until it exits, and `nix eval` cannot add a GC root. The padding
# exceeds the capacity of a pipe, so Nix cannot exit before the reader has added the root and continues to read.
value:
let
  json = builtins.toJSON value;
  # It is never built. Unlike a plain file, a derivation can refer to unbuilt outputs and to lazy source trees.
  dependent = derivation {
    name = "blixard-evaluation";
    system = "none";
    builder = "none";
    inputs = builtins.substring 0 0 json;
  };
  # `nix-store --realise` would build a derivation, but only adds a root for this file.
  root = builtins.toFile "blixard-root" (builtins.unsafeDiscardOutputDependency dependent.drvPath);
  padding4MiB = builtins.foldl' (text: _: text + text) " " (builtins.genList (_: null) 22);
in
# Determinate Nix writes to the store in the background, and this function waits until the path is valid.
builtins.appendContext "${root}\n${json}${padding4MiB}" {
  ${builtins.unsafeDiscardStringContext root}.path = true;
}
