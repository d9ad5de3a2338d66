# The ways in which running VMs take a change.
[
  "rolling"
  "live"
  "onRestart"
  "manual"
]
