"""What a series measures, as far as its name says. The report chooses by it; no figure depends on it."""

from __future__ import annotations

# The last key of the field. A bare value is named by its topic, as in `hall/sensor/humidity/state`.
NAME = r"""if(
    field = 'value',
    regexp_extract(series, r'([^/]*?)(/state)?$'),
    regexp_extract(field, r'(?i)([^./]*(\.(total|t[CF]))?)$'))"""
ENERGY, TEMPERATURE, POWER, AIR, AMOUNT, OTHER, HOUSEKEEPING = range(7)  # in the order of their interest
# The first match counts, so `water_temperature` is no amount.
PATTERNS = (
    (HOUSEKEEPING, r"(^|_)(ts[it]?|time|timestamp|last_seen|bdseq|seq|(message_?)?id)$|uptime|unixtime"),
    (HOUSEKEEPING, r"rssi|signal|link_?quality|^(lqi|snr)$|heap|^(ram|fs)_|loadavg|^sleep$|(mqtt|link)count"),
    (TEMPERATURE, r"temp(?!t)"),
    (POWER, r"power|watts?$"),
    (AIR, r"humid|co2|pressure"),
    (OTHER, r"volt|current|freq|level|flow|rate|price|cost|yesterday|(resistance|mode|limit)$"),
    (ENERGY, r"energy|k?wh$|kwh|consum|yield"),
    (AMOUNT, r"gas|water|rain|meter|total|volume|m3"),
)
QUANTITY = "CASE {} ELSE {} END".format(
    " ".join(f"WHEN {NAME} RLIKE r'(?i){pattern}' THEN {kind}" for kind, pattern in PATTERNS), OTHER
)
