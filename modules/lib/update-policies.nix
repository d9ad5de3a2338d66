# The update policies for running VMs.
[
  "rolling"
  "live"
  "onRestart"
  "manual"
]
