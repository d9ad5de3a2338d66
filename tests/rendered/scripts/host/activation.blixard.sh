/opt/blixard/bin/blixard switching --config /etc/blixard/config.toml || true
