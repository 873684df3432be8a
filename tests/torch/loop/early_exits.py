"""Leaves loops in many ways, and fails unless `early_exit.py`, its argument, knows which were left on purpose.

It needs only the standard library, so that any Python can run it.
"""

import contextlib
import itertools
import runpy
import sys

#: A loop as the package has it. Its frames are skipped because of the name of its module.
package = runpy.run_path(sys.argv[1], run_name="paramserver.early_exit")
exec(
    """
def epochs(answers):
    head = instruction()
    try:
        yield from range(5)
    except GeneratorExit:
        answers.append(is_left_on_purpose(head))
        raise
""",
    package,
)

ON_PURPOSE = [
    "for each in epochs():\n break",
    "for each in epochs():\n if each == 2: break",
    "for each in epochs():\n if each == 2: break\nelse: pass",
    "for each in epochs():\n try: break\n finally: each = 0",
    "for each in epochs():\n try: 1 / 0\n except ZeroDivisionError: break",
    "for each in epochs():\n with contextlib.nullcontext(): break",
    "for number, each in enumerate(epochs()):\n break",
    "for each in itertools.islice(epochs(), 2):\n pass",
    "for each in (item for item in epochs()):\n break",
    "for _ in range(1):\n for each in epochs():\n  break",
]
ONLY_IN_FUNCTIONS = [
    "for each in epochs():\n return",
    "for each in epochs():\n return each",
    "for each in epochs():\n for inner in range(2):\n  return inner",
]
BY_EXCEPTION = [
    "for each in epochs():\n raise ValueError",
    "for each in epochs():\n int('a')",
    "for each in epochs():\n each / 0",
    "for each in epochs():\n assert each",
    "for each in epochs():\n sys.exit(0)",
    "for each in epochs():\n raise KeyboardInterrupt",
    "for each in epochs():\n for inner in map(int, 'a'): pass",
    "for each in epochs():\n with contextlib.nullcontext(): int('a')",
    "for each in epochs():\n try: int('a')\n finally: each = 0",
    "try:\n for each in epochs(): int('a')\nexcept ValueError: pass",
    "with contextlib.suppress(ValueError):\n for each in epochs(): int('a')",
]


def check(code: str, expected: bool) -> None:
    answers: list[bool] = []
    names = {"epochs": lambda: package["epochs"](answers), "contextlib": contextlib, "itertools": itertools, "sys": sys}
    compiled = compile(code, "train.py", "exec")
    # Python specialises code that has run many times.
    for _ in range(200):
        with contextlib.suppress(BaseException):
            exec(compiled, names)
    assert answers == [expected] * 200, f"{answers.count(expected)} of 200 answers are {expected} for:\n{code}"


for text in (*ON_PURPOSE, *ONLY_IN_FUNCTIONS, *BY_EXCEPTION):
    if text not in ONLY_IN_FUNCTIONS:
        check(text, text not in BY_EXCEPTION)
    check("def train():\n " + text.replace("\n", "\n ") + "\ntrain()", text not in BY_EXCEPTION)
