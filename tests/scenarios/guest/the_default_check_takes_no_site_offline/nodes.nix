import ../../docs/the_templates_service_fails_over/nodes.nix
