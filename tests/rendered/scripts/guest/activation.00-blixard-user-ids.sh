[ -e /etc/passwd ] || /nix/store/perl/bin/perl /nix/store/reserve-ids.pl /var/lib/nixos /nix/store/accounts.json
