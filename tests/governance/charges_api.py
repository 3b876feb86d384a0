"""A FastAPI service that knows nothing of keys. A charge waits until `/release` is called."""

import asyncio

from fastapi import FastAPI
from pydantic import BaseModel

app = FastAPI(title="Shop")
released = asyncio.Event()
charges: list[int] = []


class Order(BaseModel):
    cents: int


class Charge(BaseModel):
    number: int


@app.post("/v1/charges", status_code=201, operation_id="charge")
async def charge(order: Order) -> Charge:
    """Charges a card 💳."""
    charges.append(order.cents)
    number = len(charges)
    await released.wait()
    return Charge(number=number)


@app.get("/release")
async def release() -> list[int]:
    released.set()
    return charges
