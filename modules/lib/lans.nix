# The bridges and links to which a VM's interfaces are attached. "default" is its host's default bridge.
{ lib }:
vm:
lib.concatMap (
  interface:
  if interface.type or null == "user" || lib.elem (interface.id or null) vm.unbridgedInterfaces then
    [ ]
  else if interface.type or null == "macvtap" then
    [ interface.macvtap.link ]
  else
    [ (lib.defaultTo "default" interface.bridge) ]
) vm.evaluated.config.microvm.interfaces or vm.image.interfaces or [ ]
