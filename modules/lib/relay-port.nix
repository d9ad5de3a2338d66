# The relay's default TCP port, which the agent uses if config.toml names none.
7424
