iptables-restore --wait --noflush <<'END'
*filter
:blixard-forward - [0:0]
-A blixard-forward -i br0 -o br0 -j ACCEPT
-A blixard-forward -i bx-+ -j ACCEPT
-A blixard-forward -o bx-+ -j ACCEPT
-A blixard-forward -o br0 -m conntrack --ctstate DNAT -j ACCEPT
-A blixard-forward -i br0 -m conntrack --ctstate DNAT -j ACCEPT
COMMIT
END
iptables --wait -C FORWARD -j blixard-forward 2> /dev/null || iptables --wait -A FORWARD -j blixard-forward
ip6tables-restore --wait --noflush <<'END'
*filter
:blixard-forward - [0:0]
-A blixard-forward -i br0 -o br0 -j ACCEPT
-A blixard-forward -i bx-+ -j ACCEPT
-A blixard-forward -o bx-+ -j ACCEPT
-A blixard-forward -o br0 -m conntrack --ctstate DNAT -j ACCEPT
-A blixard-forward -i br0 -m conntrack --ctstate DNAT -j ACCEPT
COMMIT
END
ip6tables --wait -C FORWARD -j blixard-forward 2> /dev/null || ip6tables --wait -A FORWARD -j blixard-forward
