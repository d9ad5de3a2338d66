"""What the rig needs of NixOS: its firewall, the rules of its switch, and up-to-date rendered files."""
