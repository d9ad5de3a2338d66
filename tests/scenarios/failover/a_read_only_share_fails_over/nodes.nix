# No host has the label, so `files` only provides the runner that the scenario starts from.
{ cluster }:
cluster {
  hosts = {
    alpha = { };
    beta = { };
    gamma = { };
  };
  settings.lease = "fast";
  vms.files.requires.template = "yes";
}
