"""Compares the next occurrences of generated cron expressions with those of croniter and cron-parser.

Fails on a difference that is not of a known kind, and on a kind that is no longer seen or that docs/reference/schedules.md
does not list. Instants are seconds since the Unix epoch, and local times are seconds since 1970-01-01T00:00.
"""

import argparse
import collections
import functools
import pathlib
import random
import subprocess
import sys
import zoneinfo
from datetime import datetime
from typing import NamedTuple

from croniter import CroniterError, croniter

HOUR = 3600
DAY = 86400
# Zones are compared from 2021 to 2024, on which all recent versions of the zone data agree.
START = 1609459200
END = 1735689600
OCCURRENCES = 6
ZONES = """America/New_York Europe/Paris Europe/Dublin Australia/Sydney America/St_Johns Africa/Casablanca Africa/Cairo
    America/Havana America/Santiago America/Nuuk Antarctica/Troll Australia/Lord_Howe Pacific/Chatham""".split()
MONTHS = "JAN FEB MAR APR MAY JUN JUL AUG SEP OCT NOV DEC".split()
WEEKDAYS = "SUN MON TUE WED THU FRI SAT".split()
DOCUMENT = pathlib.Path(__file__).parents[3] / "docs/reference/schedules.md"

REJECTED = None
# The syntax that the generator avoids: the kind of difference, an example, and an expression with which Restante gives the
# same result as croniter does for the example, and as cron-parser does.
SYNTAX = [
    ("Range of one value", "5-5 * * * *", "* * * * *", "5 * * * *"),
    ("Descending range", "0 22-2 * * *", "0 22,23,0-2 * * *", REJECTED),
    ("Range to `SUN`", "0 0 * * FRI-SUN", "0 0 * * 5-7", REJECTED),
    ("Value listed twice", "1-5,3 * * * *", "1-5 * * * *", REJECTED),
    ("Step larger than the field", "*/90 * * * *", "0 * * * *", "0 * * * *"),
    ("Step without a start", "/5 * * * *", REJECTED, REJECTED),
    ("Weekday step without an end", "0 0 * * 1/2", "0 0 * * 1,3,5", "0 0 * * 1,3,5,7"),
    ("Last given weekday", "0 0 * * 5L", REJECTED, "0 0 * * 5L"),
    ("Last given weekday", "0 0 * * L5", "0 0 * * 5L", REJECTED),
    ("`#` or `W` with the other day field", "0 0 13 * FRI#2", "0 0 13 * +FRI#2", "0 0 13 * FRI#2"),
    ("`#` or `W` with the other day field", "0 0 15W * MON", "0 0 15W * +MON", REJECTED),
    ("`#` in a list", "0 0 * * 1#2,5", REJECTED, REJECTED),
    ("Nearest working day", "0 0 15W * *", "0 0 15W * *", REJECTED),
    ("Nearest working day", "0 0 31W * *", "0 0 LW * *", REJECTED),
    ("Last working day", "0 0 LW * *", REJECTED, REJECTED),
    ("Both day fields", "0 0 13 * +FRI", REJECTED, REJECTED),
    ("`@midnight`", "@midnight", "@daily", REJECTED),
    ("Year field", "0 0 0 1 1 * 2022-2099", "@yearly", REJECTED),
    ("Four fields", "* * * *", REJECTED, "* * * * *"),
]


class Case(NamedTuple):
    expression: str
    zone: str
    after_ms: int
    count: int = OCCURRENCES

    def line(self):
        return "\t".join(map(str, self)) + "\n"


class Change(NamedTuple):
    """A clock change: its instant, the local time on reaching it, and the seconds by which the clock moves forward."""

    at: int
    local: int
    shift: int


def parse_answer(line):
    return REJECTED if line.startswith("error:") else [int(word) / 1000 for word in line.split()]


class Restante:
    def __init__(self, program):
        self.process = subprocess.Popen([program], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True, bufsize=1)

    def next(self, case):
        self.process.stdin.write(case.line())
        return parse_answer(self.process.stdout.readline())

    def matches(self, expression, local, seconds=1):
        """Whether the expression matches any of `seconds` local times, starting with `local`."""
        return self.next(Case(expression, "UTC", int(local) * 1000 - 1, 1))[0] < local + seconds


def ask_croniter(case):
    try:
        start = datetime.fromtimestamp(case.after_ms / 1000, zoneinfo.ZoneInfo(case.zone))
        dates = croniter(case.expression, start, second_at_beginning=True)
        return [dates.get_next(float) for _ in range(case.count)]
    except CroniterError:
        return REJECTED


def ask_cron_parser(script, cases):
    lines = "".join(case.line() for case in cases)
    output = subprocess.run(["node", script], input=lines, stdout=subprocess.PIPE, text=True, check=True).stdout
    return [parse_answer(line) for line in output.splitlines()]


def local_time(zone, instant):
    return instant + int(datetime.fromtimestamp(instant, zoneinfo.ZoneInfo(zone)).utcoffset().total_seconds())


@functools.cache
def clock_changes(zone):
    def shift(start, end):
        return local_time(zone, end) - local_time(zone, start) - (end - start)

    days = [day for day in range(START, END, DAY) if shift(day, day + DAY)]
    instants = [at for day in days for at in range(day + 900, day + DAY + 1, 900) if shift(at - 1, at)]
    return [Change(at, local_time(zone, at - 1) + 1, shift(at - 1, at)) for at in instants]


def generate_field(rng, low, high, names=()):
    def spell(value):
        return names[value - low] if names and rng.random() < 0.3 else str(value)

    a, b, c = sorted(rng.sample(range(low, high + 1), 3))
    step = rng.randint(2, max(2, (high - low) // 2))
    forms = ["*", f"*/{step}", spell(b), f"{spell(a)}-{spell(c)}", f"{a}-{c}/{step}", f"{a},{c}", f"{a}-{b},{c}"]
    return rng.choice(forms if names is WEEKDAYS else [*forms, f"{a}/{step}"])


def generate_anywhere(rng):
    """An expression that uses all fields, from any instant."""
    day = rng.choice(["*", "*", "?", "L", "1,L", generate_field(rng, 1, 31), generate_field(rng, 1, 31)])
    month = rng.choice(["*", generate_field(rng, 1, 12, MONTHS)])
    nth = [f"{rng.randint(0, 6)}#{rng.randint(1, 5)}"] if day == "*" else []
    weekday = rng.choice(["*", "*", "*", "7", "5-7", *nth, *(generate_field(rng, 0, 6, WEEKDAYS) for _ in range(3))])
    times = [generate_field(rng, 0, high) for high in rng.choice([(59, 23), (59, 23), (59, 59, 23)])]
    expression = " ".join([*times, day, month, weekday])
    if rng.random() < 0.02:
        expression = rng.choice(["@hourly", "@daily", "@weekly", "@monthly", "@yearly", "@annually"])
    zone = rng.choice(["UTC", "Asia/Kathmandu", rng.choice(ZONES), rng.choice(ZONES)])
    return Case(expression, zone, rng.randrange(START * 1000, (END - 366 * DAY) * 1000))


def generate_at_change(rng):
    """An expression for the hours around a clock change, from shortly before it or from inside it."""
    zone = rng.choice(ZONES)
    change = rng.choice(clock_changes(zone))
    a, b = sorted((change.local // HOUR + distance) % 24 for distance in rng.sample(range(-2, 3), 2))
    hour = rng.choice(["*", "*/2", "0-23", a, b, f"{a},{b}", f"{a}-{b}"])
    minute = rng.choice([0, rng.randrange(60), "*/20", "10,40", generate_field(rng, 0, 59)])
    second = rng.choice(["", "", "", "30 ", "*/30 "])
    lead_ms = rng.choice([rng.randint(-HOUR * 1000, 2 * HOUR * 1000), rng.randint(0, 30 * HOUR * 1000)])
    return Case(f"{second}{minute} {hour} * * *", zone, change.at * 1000 - lead_ms)


def is_unaligned(change):
    return change.local % HOUR != 0 or change.shift % HOUR != 0


def classify(restante, library, case, instant, is_extra):
    """The kind of difference, if only the library (`is_extra`) or only Restante has an occurrence. `None` if unknown."""
    change = min(clock_changes(case.zone), key=lambda change: abs(change.at - instant), default=None)
    if change is None:
        return None
    since = instant - change.at
    length = abs(change.shift)
    local = local_time(case.zone, instant)
    fields = case.expression.split()
    if len(fields) == 1:
        fields = ["0", "*" if fields == ["@hourly"] else "0", "*", "*", "*"]
    second, minute, hour = ["0", *fields][-6:-3]
    is_fixed = not any("*" in field or ("/" in field and "-" not in field) for field in (minute, hour))
    every_hour = hour in ("*", "0-23")
    matches = functools.partial(restante.matches, case.expression)

    if library == "cron-parser" and is_unaligned(change) and -HOUR <= since < 2 * HOUR:
        return "Change that is not by whole hours, on the hour"
    if change.shift < 0:
        if is_fixed and is_extra and 0 <= since < length and matches(local):
            return "Fixed time, repeated"
        if library == "cron-parser" and not is_extra:
            if not is_fixed and not every_hour and 0 <= since < length:
                return "Wildcard, repeated"
            if (change.local - length) % DAY == 0 and -length <= since < 0:
                return "First hour of a day, repeated"
        return None

    kind = "Fixed time, skipped" if is_fixed else "Wildcard, skipped"
    if library == "croniter":
        # It moves a skipped time to the first minute after the gap, and keeps the second.
        moved = is_extra and not every_hour and 0 <= since < 60 and (since > 0 or not is_fixed)
        lacking = not is_extra and is_fixed and since == 0 and (every_hour or second != "0")
        return kind if (moved or lacking) and matches(change.local, length) else None
    if not is_extra and is_fixed and since == 0 and matches(change.local, length):
        return kind
    if is_extra and not every_hour and 0 <= since < HOUR and any(matches(local - back) for back in {HOUR, length}):
        return kind
    if not is_extra and (change.local + length) % DAY == 0 and -DAY < since < 0:
        return "Last hour of a day, skipped"
    return None


def differences(restante, library, case, ours, theirs):
    """The kinds of all differences between two answers."""
    if ours is REJECTED or theirs is REJECTED:
        return set() if ours is theirs else {None}
    end = min(ours[-1], theirs[-1], END if case.zone != "UTC" else float("inf"))
    disputed = {instant for instant in set(ours) ^ set(theirs) if instant <= end}
    kinds = {classify(restante, library, case, instant, instant in theirs) for instant in disputed}
    return kinds if theirs == sorted(set(theirs)) else kinds | {None}


def cron_parser_gives_up(case, ours):
    """Whether the search passes an unaligned repeated time, where cron-parser often raises an error, and slowly."""
    changes = [change for change in clock_changes(case.zone) if change.shift < 0 and is_unaligned(change)]
    return ours and any(case.after_ms / 1000 - HOUR < change.at < ours[-1] + DAY for change in changes)


def show(case, answer):
    zone = zoneinfo.ZoneInfo(case.zone)
    return " ".join(datetime.fromtimestamp(at, zone).isoformat() for at in answer) if answer else "rejected"


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("restante", help="the example next_occurrences of restante-calendar")
    parser.add_argument("cron_parser", help="next.mjs, in a folder where it finds cron-parser")
    parser.add_argument("--seed", type=int, default=1)
    parser.add_argument("--cases", type=int, default=6000)
    options = parser.parse_args()
    # Use the pinned tzdata package instead of the system's files.
    zoneinfo.reset_tzpath([])
    restante = Restante(options.restante)
    rng = random.Random(options.seed)
    failures = []

    def ask(library, cases):
        return map(ask_croniter, cases) if library == "croniter" else ask_cron_parser(options.cron_parser, cases)

    cases = [rng.choice([generate_anywhere, generate_at_change])(rng) for _ in range(options.cases)]
    # The generator rarely starts exactly one day before a skipped last hour. This is 2024-03-29T23:10-02:00.
    cases.append(Case("0 9 * * *", "America/Nuuk", 1711761000000))
    ours = {case: restante.next(case) for case in cases}
    examples = [Case(example, "UTC", START * 1000) for _, example, *_ in SYNTAX]
    shared = {"Fixed time, repeated", "Fixed time, skipped", "Wildcard, skipped"}
    only_cron_parser = {
        "Wildcard, repeated",
        "First hour of a day, repeated",
        "Last hour of a day, skipped",
        "Change that is not by whole hours, on the hour",
    }
    expected_kinds = {"croniter": shared, "cron-parser": shared | only_cron_parser}

    for column, (library, expected) in enumerate(expected_kinds.items()):
        for (kind, _, *readings), case, theirs in zip(SYNTAX, examples, ask(library, examples), strict=True):
            if theirs != (readings[column] and restante.next(case._replace(expression=readings[column]))):
                failures.append(f"{kind}: {library} now reads {case.expression!r} as {show(case, theirs)}")

        asked = [case for case in ours if library == "croniter" or not cron_parser_gives_up(case, ours[case])]
        seen = collections.Counter()
        equal = 0
        for case, theirs in zip(asked, ask(library, asked), strict=True):
            kinds = differences(restante, library, case, ours[case], theirs)
            equal += not kinds
            seen.update(kinds - {None})
            if None in kinds:
                failures.append(f"{case}\n  Restante: {show(case, ours[case])}\n  {library}: {show(case, theirs)}")
        print(f"{library} agrees on {equal} of {len(asked)} cases")
        for kind in sorted(expected):
            print(f"  {seen[kind]:4} {kind}")
        failures += [f"no longer seen with {library}: {kind}" for kind in sorted(expected - set(seen))]

    document = DOCUMENT.read_text()
    kinds = {kind for kind, *_ in SYNTAX}.union(*expected_kinds.values())
    failures += [f"{DOCUMENT.name} has no row for: {kind}" for kind in sorted(kinds) if f"| {kind} |" not in document]
    if failures:
        sys.exit("\n".join([*failures[:20], f"{len(failures)} undocumented differences"]))


if __name__ == "__main__":
    main()
