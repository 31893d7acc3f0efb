"""Tests that a cluster gets `unique_ids` at its creation or with its second group, unless the operator opts out."""

from pathlib import Path

import pytest
from click.testing import CliRunner

from cli.cluster.up import init
from engine.config import initial_settings, load_config
from engine.exit_codes import EngineStopped
from engine.process.new_groups import only_adds_groups
from operations.common.group_sections import add_group


def write_cluster(folder: Path, *options: str) -> Path:
    assert CliRunner().invoke(init, ["--folder", str(folder), *options]).exit_code == 0
    return folder / "cluster.yml"


def write_older_cluster(folder: Path, *options: str) -> Path:
    path = write_cluster(folder, *options)
    path.write_text(path.read_text().replace("unique_ids: true", ""))
    return path


@pytest.mark.parametrize(("options", "is_on"), [([], True), (["--no-unique-ids"], False), (["--groups", "2"], True)])
def test_new_cluster_has_unique_ids(tmp_path: Path, options: list[str], is_on: bool) -> None:
    assert load_config(write_cluster(tmp_path, *options)).unique_ids is is_on


@pytest.mark.parametrize(
    ("options", "wants_unique_ids", "is_on"), [([], True, True), ([], False, False), (["--no-unique-ids"], True, False)]
)
def test_first_added_group_brings_unique_ids_without_a_restart(
    tmp_path: Path, options: list[str], wants_unique_ids: bool, is_on: bool
) -> None:
    before = load_config(path := write_older_cluster(tmp_path, "--groups", "1", *options))
    add_group(path, 0, 1, unique_ids=wants_unique_ids)
    assert load_config(path).unique_ids is is_on
    assert only_adds_groups(before, load_config(path))


def test_new_cluster_has_one_group(tmp_path: Path) -> None:
    assert len(load_config(write_cluster(tmp_path)).groups) == 1


def test_file_without_the_setting_begins_a_cluster_with_unique_ids(tmp_path: Path) -> None:
    assert initial_settings(load_config(write_older_cluster(tmp_path / "new", "--groups", "2"))).unique_ids
    assert not initial_settings(load_config(write_cluster(tmp_path, "--no-unique-ids"))).unique_ids


def test_existing_file_of_several_groups_does_not_gain_the_setting(tmp_path: Path) -> None:
    path = write_older_cluster(tmp_path, "--groups", "2")
    add_group(path, 0, 1)
    assert not load_config(path).unique_ids


def test_script_may_still_append_the_setting_but_not_contradict_it(tmp_path: Path) -> None:
    text = (path := write_cluster(tmp_path)).read_text()
    path.write_text(text + "unique_ids: true\n")
    assert load_config(path).unique_ids
    path.write_text(text + "unique_ids: false\n")
    with pytest.raises(EngineStopped, match="unique_ids is set twice"):
        load_config(path)
