"""Adapters for other libraries: APScheduler, Celery and pytest.

Each one is imported only by programs that use its library. The Django application is `synod.django`.
"""
