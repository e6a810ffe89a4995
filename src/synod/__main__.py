"""`python -m synod`: the same as the `synod` command."""

from synod.tools.cli import main

main()
