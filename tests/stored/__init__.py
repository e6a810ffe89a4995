"""Samples of what each release has stored. The release itself wrote each sample, and the working tree must open it whole.

    kinds/SUBJECT.py                  kinds of stored data, each with a `write` for the release and a `check`
    samples/SUBJECT/VERSION.tar.xz    what that release has left of that subject

A subject has a sample of each release that stored something new for it. `python tests/stored --help` shows how to add one.
A committed sample is never written again.

`archives.py` packs and unpacks samples, and starts `program.py` on them. That program and all that it imports must also run
with old releases, so they use only the standard library, and import a part of synod only in the function that needs it.
"""
