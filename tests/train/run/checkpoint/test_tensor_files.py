"""Tests reading the tensors of a checkpoint from a bucket."""

from unittest.mock import patch

import pytest
import torch

from worldreel.shared import files
from worldreel.shared.files import paths
from worldreel.train.run.checkpoint import tensor_files

pytestmark = pytest.mark.slow


def upload(tensors, bucket, tmp_path):
    tensor_files.write(tmp_path / "a.safetensors", tensors, {"rows": "{}"})
    files.upload(tmp_path / "a.safetensors", f"{bucket}/a.safetensors")
    return paths.of(f"{bucket}/a.safetensors")


def test_small_tensors_share_their_requests(bucket, tmp_path):
    """They fill more than two blocks, so some of them lie across a boundary."""
    tensors = {str(number): torch.rand(500, 3) for number in range(100)}
    path = upload(tensors, bucket, tmp_path)

    with tensor_files.open_file(path) as file, patch.object(files, "read_range", wraps=files.read_range) as read:
        for name, tensor in tensors.items():
            assert torch.equal(file.get_tensor(name), tensor)
            assert torch.equal(file.get_slice(name)[7:400], tensor[7:400])

    assert read.call_count == 3


def test_only_the_requested_rows_of_a_large_tensor_are_downloaded(bucket, tmp_path):
    tensor = torch.rand(300, 1000)
    path = upload({"large": tensor}, bucket, tmp_path)

    with tensor_files.open_file(path) as file, patch.object(files, "read_range", wraps=files.read_range) as read:
        assert torch.equal(file.get_slice("large")[100:200], tensor[100:200])

    assert [call.args[2] for call in read.call_args_list] == [tensor[100:200].nbytes]
