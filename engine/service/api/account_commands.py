"""Posts account commands together with their tagged settings (`engine.core.formats.tagged_settings`)."""

from collections.abc import Iterator

import msgspec

from engine.core.formats.records import RECORD_BYTES
from engine.core.formats.tagged_settings import OWNER
from engine.messages.account_codec import AccountCommands
from engine.messages.batch import find_item_faults
from engine.messages.responses import BatchResponse, empty_results
from engine.rpc.faults import Fault, with_item_index
from engine.service.api.account_owners import find_owner_faults, report_other_owners
from engine.service.api.post_requests import fault_item_index, index_faults_by_item, post
from engine.service.api.sealed_commands import post_sealed
from engine.service.pipeline.write import SETTINGS_BYTES_TARGET, Caller, CallSettings
from engine.service.replica import Replica


async def post_commands(
    replica: Replica, commands: AccountCommands, caller: Caller, deadline_s: float
) -> BatchResponse:
    """Validate and post account commands, inside a `WriteScope`. Raises `CallFailed`."""
    return await post_sealed(replica, commands, lambda sealed: _post(replica, sealed, caller, deadline_s), deadline_s)


async def _post(replica: Replica, commands: AccountCommands, caller: Caller, deadline_s: float) -> BatchResponse:
    if not any(commands.tagged):
        return await post(replica, commands.rows, commands.faults, caller, deadline_s, commands.texts)
    if not any(OWNER in settings for settings in commands.tagged):
        return await _post_in_parts(replica, commands, caller, deadline_s)
    commands = commands.with_faults(await find_owner_faults(replica, commands, deadline_s))
    return report_other_owners(replica, commands, await _post_in_parts(replica, commands, caller, deadline_s))


async def _post_in_parts(
    replica: Replica, commands: AccountCommands, caller: Caller, deadline_s: float
) -> BatchResponse:
    """Post consecutive parts whose settings fit in a log record, which is usually one part.

    After a valid command is left without an outcome, the later parts get its fault, because an update that overtook
    that command would be refused permanently.
    """
    invalid_items = index_faults_by_item(find_item_faults(commands.rows, commands.faults))
    results, faults, log_indexes = empty_results(len(commands.rows)), dict[int, Fault](), dict[int, int]()
    for items, settings in _divide(commands, invalid_items):
        if faults:
            faults |= dict.fromkeys(items, next(iter(faults.values())))
            continue
        part_caller = msgspec.structs.replace(caller, settings=settings)
        response = await post(replica, commands.rows[items], [], part_caller, deadline_s, commands.texts)
        results[items] = response.results
        faults |= {items[fault_item_index(fault)]: fault for fault in response.faults}
        log_indexes.update(response.log_indexes)
    all_faults = [with_item_index(fault, item) for item, fault in sorted((faults | invalid_items).items())]
    return BatchResponse(results, all_faults, tuple(log_indexes.items()))


def _divide(commands: AccountCommands, invalid_items: dict[int, Fault]) -> Iterator[tuple[list[int], CallSettings]]:
    """Yield the indexes and the settings of each part of the valid commands."""
    items, settings = list[int](), CallSettings()
    rows = commands.rows.tobytes()
    for item, tagged in enumerate(commands.tagged):
        if item not in invalid_items:
            items.append(item)
            settings.add(rows[item * RECORD_BYTES : (item + 1) * RECORD_BYTES], tagged)
        if settings.size_bytes >= SETTINGS_BYTES_TARGET:
            yield items, settings
            items, settings = [], CallSettings()
    if items:
        yield items, settings
