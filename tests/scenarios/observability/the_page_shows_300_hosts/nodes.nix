# Its hosts are those of tests/rig/crowd.py; this one stays off.
{ cluster }: cluster { hosts.alpha = { }; }
