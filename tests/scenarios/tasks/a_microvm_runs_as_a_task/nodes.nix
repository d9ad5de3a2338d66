{ cluster }:
cluster { hosts.alpha = { }; }
