"""The saved states of scripts follow the rules of snapshots."""

from __future__ import annotations

import asyncio
import hashlib
import threading
from collections.abc import Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from paramserver.server.script_engine.saved_state import RunIdentity, SavedState, StateChoice
from paramserver.server.storage.loop_states import LOOPS_FOLDER, LoopStates, checksum_of
from paramserver.wire.errors import NotReady


def run_of(job_id: str = "a", key: str = "ann", continue_from: str = "") -> RunIdentity:
    return RunIdentity(key=key, series=f"{job_id}.py", job_id=job_id, attempt=1.0, continue_from=continue_from)


async def add(states: LoopStates, run: RunIdentity, round: int) -> str:
    chunks = [b"round ", b"%d" % round]
    state = SavedState(run=run, round=round, is_last=False, digest="", checksum=checksum_of(chunks))
    return await states.add(state, chunks)


def restarted(folder: Path, saves: Sequence[tuple[RunIdentity, int]], kept_jobs: int = 5) -> LoopStates:
    """Save states, and return what the next server finds."""

    async def save() -> None:
        states = LoopStates(folder, kept_jobs)
        for run, round in saves:
            assert await add(states, run, round) == ""
        await states.close()

    asyncio.run(save())
    return LoopStates(folder, kept_jobs)


async def until_found(states: LoopStates, run: RunIdentity) -> StateChoice:
    while (choice := states.find(run)) is None:
        await asyncio.wait(states._checks.values())
    return choice


def find(states: LoopStates, run: RunIdentity) -> StateChoice:
    return asyncio.run(until_found(states, run))


def rounds(states: LoopStates, run: RunIdentity) -> list[int]:
    return [each.round for each in find(states, run).states]


def flip_a_bit(file: Path) -> None:
    data = file.read_bytes()
    file.write_bytes(data[:-1] + bytes([data[-1] ^ 1]))


def test_a_flipped_bit_leads_to_the_older_copy(tmp_path: Path) -> None:
    states = restarted(tmp_path, [(run_of(), round) for round in (1, 2, 3)])
    assert rounds(states, run_of()) == [3]
    older, newer = sorted((tmp_path / LOOPS_FOLDER).glob("*.safetensors"))
    flip_a_bit(newer)
    choice = find(states, run_of().model_copy(update={"attempt": 2.0}))
    assert choice.notice == "the newest saved state is damaged, so the run continues from step 2"
    assert b"".join(asyncio.run(states.read(choice.states[0]))) == b"round 2"
    flip_a_bit(older)
    assert find(states, run_of())[:2] == ([], "all saved states of this run are damaged, so it begins again")


def test_a_flipped_bit_in_the_description_leads_to_the_older_copy(tmp_path: Path) -> None:
    restarted(tmp_path, [(run_of(), 1), (run_of(), 2)])
    file = max((tmp_path / LOOPS_FOLDER).glob("*.json"))
    file.write_bytes(file.read_bytes().replace(b'"round": 2', b'"round": 3'))
    assert rounds(restarted(tmp_path, []), run_of()) == [1]


def test_each_key_keeps_the_states_of_its_last_jobs(tmp_path: Path) -> None:
    runs = [run_of(), *(run_of(job_id, "bob") for job_id in "bcd")]
    states = restarted(tmp_path, [(run, 1) for run in runs], kept_jobs=2)
    assert [rounds(states, run) for run in runs] == [[1], [], [1], [1]]
    assert len([*(tmp_path / LOOPS_FOLDER).iterdir()]) == 2 * 3


def test_the_newest_state_stays_in_memory_while_the_disk_cannot_be_written(tmp_path: Path) -> None:
    states = restarted(tmp_path, [(run_of(), 1)])
    folder, aside = tmp_path / LOOPS_FOLDER, tmp_path / "aside"

    async def save() -> None:
        folder.rename(aside)
        folder.touch()
        for round in (2, 3):
            assert (await add(states, run_of(), round)).startswith("the server cannot write the state: ")
        assert b"".join(await states.read((await until_found(states, run_of())).states[0])) == b"round 3"
        folder.unlink()
        aside.rename(folder)
        assert [each.round for each in (await until_found(LoopStates(tmp_path, 5), run_of())).states] == [1]
        assert await add(states, run_of(), 4) == ""
        await states.close()

    asyncio.run(save())
    assert [file.read_bytes() for file in sorted(folder.glob("*.safetensors"))] == [b"round 1", b"round 4"]


def test_another_key_never_gets_a_state(tmp_path: Path) -> None:
    states = restarted(tmp_path, [(run_of(), 1)])
    assert rounds(states, run_of("b", continue_from="a")) == [1]
    for run in (run_of(key="bob"), run_of("b", "bob", continue_from="a")):
        assert find(states, run) == ([], "", False)


def test_saving_removes_partial_files_and_no_other_hidden_ones(tmp_path: Path) -> None:
    (home := tmp_path / "home").mkdir()
    for name in (".bashrc", ".0000000007.safetensors.ab12", ".0000000007-cd34.json.ab12"):
        (home / name).touch()
    (tmp_path / LOOPS_FOLDER).symlink_to(home)
    restarted(tmp_path, [(run_of(), 1)])
    assert [file.name for file in home.glob(".*")] == [".bashrc"]


def test_a_new_file_of_settings_begins_another_run_unless_the_script_has_written_it(tmp_path: Path) -> None:
    earlier = run_of().model_copy(update={"identity": {"file a.json": "1"}, "origin": {"file cache.json": "written"}})
    states = restarted(tmp_path, [(earlier, 3)])

    def reading(name: str) -> RunIdentity:
        return run_of().model_copy(update={"attempt": 2.0, "identity": {f"file {name}": "2"}})

    assert rounds(states, reading("cache.json")) == [3]
    assert rounds(states, reading("b.json")) == []
    assert "because the script now reads b.json" in find(states, reading("b.json")).notice


def test_a_state_is_hashed_once_and_off_the_event_loop(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    states = restarted(tmp_path, [(run_of(), 1)])
    threads = []
    file_digest = hashlib.file_digest

    def recording(*arguments: Any) -> Any:
        threads.append(threading.current_thread())
        return file_digest(*arguments)

    monkeypatch.setattr(hashlib, "file_digest", recording)
    assert rounds(states, run_of()) == rounds(states, run_of()) == [1]
    assert threading.current_thread() not in threads
    assert len(threads) == 1


def test_a_state_that_is_removed_while_it_is_verified_is_not_chosen(tmp_path: Path) -> None:
    states = restarted(tmp_path, [(run_of(), 1), (run_of(), 2)])

    async def remove_meanwhile() -> StateChoice:
        # Keep the only thread busy. Otherwise the verification may end before `find` returns.
        loop, is_removed = asyncio.get_running_loop(), threading.Event()
        loop.set_default_executor(ThreadPoolExecutor(1))
        loop.run_in_executor(None, is_removed.wait)
        try:
            assert states.find(run_of()) is None
            states.remove(lambda state: state.round == 2)
        finally:
            is_removed.set()
        return await until_found(states, run_of())

    choice = asyncio.run(remove_meanwhile())
    assert ([each.round for each in choice.states], choice.notice) == ([1], "")


def test_a_state_that_is_damaged_after_it_was_verified_leads_to_the_older_copy(tmp_path: Path) -> None:
    states = restarted(tmp_path, [(run_of(), 1), (run_of(), 2)])
    (newest,) = find(states, run_of()).states
    flip_a_bit(max((tmp_path / LOOPS_FOLDER).glob("*.safetensors")))
    with pytest.raises(NotReady):
        asyncio.run(states.read(newest))
    assert rounds(states, run_of()) == [1]


def test_only_jobs_that_have_trained_push_out_another_and_its_owner_is_told(tmp_path: Path) -> None:
    states = restarted(tmp_path, [(run_of("a"), 9), *((run_of(name), 0) for name in "bcd"), (run_of("e"), 1)], 2)
    assert [state.run.job_id for state, _ in states.files()] == ["a", "e"]
    notices: list[str] = []

    async def save() -> None:
        await states.add(SavedState(run=run_of("f"), round=1, is_last=False, digest=""), [b""], notices.append)
        await states.close()

    asyncio.run(save())
    assert notices == ["the saved state of run a was deleted; only 2 trained runs are kept"]


def test_continue_from_prefers_the_run_that_had_the_same_data(tmp_path: Path) -> None:
    def with_data(run: RunIdentity, data: str) -> RunIdentity:
        return run.model_copy(update={"identity": {"script": run.job_id, "data": data}})

    restarted(tmp_path, [(with_data(run_of(), "old"), 1), (with_data(run_of(), "new"), 2)])
    edited = run_of("b", continue_from="a")
    for data, round in (("old", 1), ("new", 2), ("other", 2)):
        assert rounds(LoopStates(tmp_path, 5), with_data(edited, data)) == [round]
