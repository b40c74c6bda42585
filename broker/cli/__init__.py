"""The `pybroker` command.

To add a subcommand, write a module in this package and name it in `main.COMMANDS`. The module has:

- a docstring, which is its help text. The first line is the summary, and "examples:" starts the epilog;
- `add_arguments(parser)`;
- `run(args)`, which returns the exit status. It may raise ConfigError (status 2) or BrokerError (status 1).
"""
