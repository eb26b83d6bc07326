"""One file of plain arrays for each sequence, which `numpy.load` reads."""

import shutil
import tempfile
import zipfile
from pathlib import Path
from typing import Any

import numpy as np

from ..sequence import Format, Frame, Sequence


def write(sequence: Sequence, root: Path) -> None:
    """Appends each frame to arrays on disk, and zips them at the end."""
    with tempfile.TemporaryDirectory(dir=root) as folder:
        arrays = Path(folder)
        for frame in sequence.frames():
            for name, array in _arrays(frame).items():
                with open(arrays / f"{name}.npy", "ab") as file:
                    if frame.number == 0:
                        shape = (sequence.num_frames, *array.shape)
                        header = {"descr": array.dtype.str, "fortran_order": False, "shape": shape}
                        np.lib.format.write_array_header_1_0(file, header)
                    file.write(array.tobytes())
        for name, value in {"prompt": sequence.caption, "fps": sequence.fps, "metric": sequence.shot.metric}.items():
            np.save(arrays / name, value)
        with zipfile.ZipFile(root / f"{sequence.name}.npz", "w", zipfile.ZIP_DEFLATED, compresslevel=1) as archive:
            for path in sorted(arrays.iterdir()):
                with archive.open(path.name, "w", force_zip64=True) as member, open(path, "rb") as file:
                    shutil.copyfileobj(file, member)


def _arrays(frame: Frame) -> dict[str, Any]:
    return {
        "video": frame.rgb,
        "poses": frame.world_from_cam,
        "intrinsics": frame.intrinsics,
        "depth": frame.depth,
        "masks": frame.dynamic,
        "unknown": frame.unknown,
        "sky": frame.sky,
        "instances": frame.instances,
        "source_frames": frame.clip.frames[frame.t],
    }


FORMAT = Format(write=write, requires=("cameras",), has_video=False)
