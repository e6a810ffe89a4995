"""A Celery application with a broker in a directory, for `celery -A integrations.celery_app beat -S synod`."""

import os

from celery import Celery

directory = os.environ["BROKER"]
app = Celery("shop", broker="filesystem://")
app.conf.update(
    broker_transport_options={"data_folder_in": directory, "data_folder_out": directory, "control_folder": directory},
    beat_schedule={"report": {"task": "shop.report", "schedule": 0.1}},
    beat_max_loop_interval=0.5,
)
