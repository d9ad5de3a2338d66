[ -e /run/booted-system ] || rm -f /etc/group /etc/passwd /etc/shadow
