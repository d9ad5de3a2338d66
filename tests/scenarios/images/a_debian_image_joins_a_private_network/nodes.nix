{ cluster }: cluster { hosts.alpha.services.blixard.tunnel.enable = true; }
