"""Settings with values for one environment."""

from dataclasses import dataclass

import synod
from stored.sample import Kind

PATH = "/settings/shop"


@dataclass(frozen=True)
class Shop:
    discount: int = 0
    banner: str = ""


class SettingsByEnvironment(Kind):
    since = "0.2.0"

    def write(self, sample):
        sample.synod("settings", "set", PATH, "discount=10", "banner=sale", "--cell", sample.cell)
        sample.synod("settings", "set", PATH, "discount=50", "--env=staging", "--cell", sample.cell)

    async def check(self, sample):
        async with synod.connect(sample.cell) as cell:
            for environment, discount in {"staging": 50, "production": 10}.items():
                async with synod.Settings(Shop, PATH, cell=cell, environment=environment) as settings:
                    assert settings.now == Shop(discount, "sale"), (environment, settings.now)
