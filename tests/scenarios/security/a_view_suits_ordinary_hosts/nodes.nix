{ cluster }: cluster { hosts.alpha.services.blixard.settings.resources.cpus = 16; }
