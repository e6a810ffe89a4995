"""A module for each subject, which defines subclasses of `stored.sample.Kind`. They run in the order of their definition.

The name of a subject that needs PostgreSQL ends with `_postgres`, and likewise for `_zookeeper`.
"""
