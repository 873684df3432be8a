"""Writes eight days of a made-up click log: `python examples/click_log.py FOLDER`. docs/clicks.md trains on it."""

import csv
import sys
from pathlib import Path

import numpy as np

DAYS, ROWS, DAY_S = 8, 20_000, 86_400

folder = Path(sys.argv[1])
folder.mkdir(parents=True, exist_ok=True)
rng = np.random.default_rng(0)
user_effect, ad_effect, site_effect = (rng.normal(0, 0.6, count) for count in (100_000, 500, 50))

for day in range(1, DAYS + 1):
    # A few users are frequent, and most are rare. Some ads are replaced every day.
    user = (100_000 ** rng.random(ROWS)).astype(int)
    ad = 20 * day + rng.integers(0, 200, ROWS)
    site = rng.integers(0, 50, ROWS)
    visits = rng.geometric(0.2, ROWS)
    score = -3 + user_effect[user] + ad_effect[ad] + site_effect[site] + 0.4 * np.log(visits)
    columns = {
        "request": day * ROWS + np.arange(ROWS),
        "time": 1_790_000_000 + day * DAY_S + np.sort(rng.integers(0, DAY_S, ROWS)),
        "user": [f"u{number}" for number in user],
        "ad": [f"a{number}" for number in ad],
        "site": [f"s{number}" for number in site],
        "visits": np.where(rng.random(ROWS) < 0.3, None, visits),
        "clicked": (rng.random(ROWS) < 1 / (1 + np.exp(-score))).astype(int),
    }
    with (folder / f"day-{day}.csv").open("w", encoding="utf-8", newline="") as file:
        csv.writer(file).writerows([columns, *zip(*columns.values(), strict=True)])

print(f"wrote {folder}/day-1.csv to {folder}/day-{DAYS}.csv, with {ROWS:,} rows each")
