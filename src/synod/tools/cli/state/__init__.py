"""`synod state`. `_command` has the options, and imports the other modules only for the options that need them."""
