# Its hosts are those of tests/rig/machines/large_cluster.py; this one stays off.
{ cluster }: cluster { hosts.alpha = { }; }
