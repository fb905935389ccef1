"""What several groups of commands use: options, output, logging, and reading source files."""
