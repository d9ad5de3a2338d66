{ cluster }:
cluster {
  hosts.alpha = { };
}
