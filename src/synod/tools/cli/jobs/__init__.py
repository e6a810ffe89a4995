"""`synod jobs`. `_command` has the subcommands, `_reader` reads the jobs' znodes, and `_tables` prints them."""
