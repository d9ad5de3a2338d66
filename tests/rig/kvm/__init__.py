"""The rig's second kind of host: a virtual machine with its own kernel, /dev/kvm and watchdog devices."""
