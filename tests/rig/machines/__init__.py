"""The shells in which hosts run commands, slow disks and links, and clusters of simulated hosts."""
