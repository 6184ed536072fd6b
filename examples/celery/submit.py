"""Submits tasks.

submit.py square NUMBER... | countdown SECONDS | eta SECONDS | retry | chord | priorities | tenant NAME COUNT
"""

import sys
from datetime import datetime, timedelta, timezone

from celery import chord
from tasks import report, square, total, unreliable

TIMEOUT = 120

match sys.argv[1:]:
    case ["square", *numbers]:
        results = [square.delay(int(number)) for number in numbers]
        print(*(result.get(TIMEOUT) for result in results))
    case ["countdown", seconds]:
        print(square.apply_async((3,), countdown=int(seconds)).get(TIMEOUT))
    case ["eta", seconds]:
        eta = datetime.now(timezone.utc) + timedelta(seconds=int(seconds))
        print(square.apply_async((4,), eta=eta).get(TIMEOUT))
    case ["retry"]:
        print(unreliable.delay().get(TIMEOUT))
    case ["chord"]:
        print(chord([square.s(number) for number in (1, 2, 3)], total.s()).delay().get(TIMEOUT))
    case ["priorities"]:
        for label, priority in [("low", 1), ("high", 9), ("medium", 5)]:
            report.apply_async((label,), priority=priority)
    case ["tenant", tenant, count]:
        for _ in range(int(count)):
            report.apply_async((tenant,), headers={"tenant": tenant})
    case _:
        sys.exit(__doc__)
