"""Live settings. `synod settings set /settings/shop discount_percent=10` changes them in all instances, without a deploy."""

from decimal import Decimal

from pydantic import BaseModel, Field

import synod


class ShopSettings(BaseModel):
    """What an operator may change."""

    prices: dict[str, Decimal] = {"coffee": Decimal("12.50"), "mug": Decimal("8.00")}
    discount_percent: int = Field(0, ge=0, le=50)
    orders_per_minute: int = Field(20, ge=1)
    hours_to_pay: int = Field(24, ge=1)


settings = synod.Settings(ShopSettings, "/settings/shop")
