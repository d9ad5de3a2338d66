# The hypervisors that microvm.nix runs on Linux. To add one, also see the `Hypervisor` enum in
# agent/model/src/types/resources.rs, the control sockets in agent/host/src/hypervisor.rs, and docs/manual/hypervisors.md.
[
  "qemu"
  "cloud-hypervisor"
  "firecracker"
  "crosvm"
  "kvmtool"
  "stratovirt"
  "alioth"
]
