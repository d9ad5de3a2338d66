# The guest's address isn't declared anywhere.
{ cluster }:
cluster {
  hosts.alpha = { };
  vms.web = {
    ready = "exec:test -e /run-here";
    live = "tcp://:80";
  };
}
