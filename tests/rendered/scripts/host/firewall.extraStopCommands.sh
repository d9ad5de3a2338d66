ip46tables -I nixos-drop -p tcp --dport 7420 -j ACCEPT 2> /dev/null || true
ip46tables -I nixos-drop -p tcp --dport 7424 -j ACCEPT 2> /dev/null || true
ip46tables -I nixos-drop -p udp --dport 7425 -j ACCEPT 2> /dev/null || true
ip46tables -I nixos-drop -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT 2> /dev/null || true
ip6tables -w -I nixos-drop -p icmpv6 --icmpv6-type neighbour-solicitation -j ACCEPT 2> /dev/null || true
ip6tables -w -I nixos-drop -p icmpv6 --icmpv6-type neighbour-advertisement -j ACCEPT 2> /dev/null || true
ip46tables -I nixos-drop -i blixard0 -p udp --dport 7426 -j ACCEPT 2> /dev/null || true
ip46tables -I nixos-drop -i blixard0 -p udp --dport 7427 -j ACCEPT 2> /dev/null || true
