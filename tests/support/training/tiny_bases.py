"""Base models with the published architectures and file layout, but tiny and with random weights."""

import io
import json
import shutil
from pathlib import Path

import diffusers
import numpy as np
import sentencepiece
import torch
import transformers

SENTENCES = ("a room with a red ball", "the camera pans right", "a blue box slides left", "two dogs play in the grass")
TEXT = {"vocab_size": 136, "d_model": 32, "d_kv": 16, "d_ff": 64, "num_layers": 1, "num_heads": 2}


def _tokenizer(folder: Path) -> None:
    """Trains and saves a tiny T5 SentencePiece tokenizer, without transformers' `tokenizer.json`."""
    model = io.BytesIO()
    sentencepiece.SentencePieceTrainer.train(
        sentence_iterator=iter(SENTENCES * 4), model_writer=model, vocab_size=36, hard_vocab_limit=False,
        minloglevel=2, pad_id=0, eos_id=1, unk_id=2, bos_id=-1,
    )  # fmt: skip
    folder.mkdir()
    (folder / "spiece.model").write_bytes(model.getvalue())
    config = {"tokenizer_class": "T5Tokenizer", "extra_ids": 100, "model_max_length": 512, "legacy": True}
    tokens = {"eos_token": "</s>", "pad_token": "<pad>", "unk_token": "<unk>"}
    (folder / "tokenizer_config.json").write_text(json.dumps(config | tokens))
    (folder / "special_tokens_map.json").write_text(json.dumps(tokens))


def _cogvideox() -> dict:
    """Builds the components of a tiny CogVideoX with random weights, by the names of their subfolders."""
    transformer = diffusers.CogVideoXTransformer3DModel(
        num_attention_heads=2,
        attention_head_dim=16,
        in_channels=32,
        num_layers=2,
        time_embed_dim=32,
        text_embed_dim=32,
        sample_height=4,
        sample_width=8,
        sample_frames=9,
        max_text_seq_length=226,
        use_rotary_positional_embeddings=True,
        use_learned_positional_embeddings=True,
    )
    transformer.patch_embed.pos_embedding.normal_()
    vae = diffusers.AutoencoderKLCogVideoX(
        scaling_factor=0.7,
        block_out_channels=(4, 4, 8, 8),
        layers_per_block=1,
        norm_num_groups=4,
        down_block_types=("CogVideoXDownBlock3D",) * 4,
        up_block_types=("CogVideoXUpBlock3D",) * 4,
    )
    vae.encoder.conv_out.conv.bias.data[16:] = -60.0  # a posterior without spread: every draw is the mean
    text = transformers.T5EncoderModel(transformers.T5Config(**TEXT))
    return {"transformer": transformer, "vae": vae, "text_encoder": text}


def _wan() -> dict:
    """Builds the components of a tiny Wan 2.1 with random weights, by the names of their subfolders."""
    transformer = diffusers.WanTransformer3DModel(
        num_attention_heads=2,
        attention_head_dim=16,
        in_channels=36,
        out_channels=16,
        text_dim=32,
        freq_dim=32,
        ffn_dim=64,
        num_layers=2,
        image_dim=16,
        added_kv_proj_dim=32,
        rope_max_seq_len=64,
    )
    vision = transformers.CLIPVisionConfig(
        hidden_size=16, intermediate_size=32, num_hidden_layers=2, num_attention_heads=2, image_size=32, patch_size=16
    )
    return {
        "transformer": transformer,
        "vae": diffusers.AutoencoderKLWan(base_dim=8, num_res_blocks=1),
        "text_encoder": transformers.UMT5EncoderModel(transformers.UMT5Config(**TEXT)),
        "image_encoder": transformers.CLIPVisionModel(vision),
        "image_processor": transformers.CLIPImageProcessor(size={"shortest_edge": 32}, crop_size=32),
    }


def _wan22() -> dict:
    """Builds the components of a tiny Wan 2.2 with random weights, by the names of their subfolders."""
    transformer = diffusers.WanTransformer3DModel(
        num_attention_heads=2,
        attention_head_dim=16,
        in_channels=48,
        out_channels=48,
        text_dim=32,
        freq_dim=32,
        ffn_dim=64,
        num_layers=2,
        rope_max_seq_len=64,
    )
    rng = np.random.default_rng(0)
    vae = diffusers.AutoencoderKLWan(
        base_dim=8,
        num_res_blocks=1,
        z_dim=48,
        is_residual=True,
        patch_size=2,
        in_channels=12,
        out_channels=12,
        scale_factor_spatial=16,
        latents_mean=rng.normal(size=48).tolist(),
        latents_std=rng.uniform(0.5, 2, size=48).tolist(),
    )
    text = transformers.UMT5EncoderModel(transformers.UMT5Config(**TEXT))
    return {"transformer": transformer, "vae": vae, "text_encoder": text}


PARTS = {"cogvideox": _cogvideox, "wan-2.1": _wan, "wan-2.2": _wan22}


def write(name: str, folder: Path) -> Path:
    """Saves a tiny video diffusion model in its published layout: in bfloat16, with a sharded transformer."""
    torch.manual_seed(0)
    for subfolder, part in PARTS[name]().items():
        if isinstance(part, torch.nn.Module):
            part.to(torch.bfloat16).save_pretrained(folder / subfolder, max_shard_size="40KB")
        else:
            part.save_pretrained(folder / subfolder)
    _tokenizer(folder / "tokenizer")
    (folder / "LICENSE").write_text("the terms of the base")
    if name == "wan-2.1":  # as for 720p
        flow = {"prediction_type": "flow_prediction", "use_flow_sigmas": True, "flow_shift": 5.0}
        diffusers.UniPCMultistepScheduler(**flow).save_pretrained(folder / "scheduler")
    assert (folder / "transformer" / "diffusion_pytorch_model.safetensors.index.json").exists()
    return folder


_NARROW_SHAPES = {
    "cogvideox": {"attention_head_dim": 64, "sample_height": 60, "sample_width": 90, "sample_frames": 49},
    "wan-2.2": {"attention_head_dim": 128, "freq_dim": 256, "rope_max_seq_len": 1024},
}


def write_narrow(name: str, folder: Path, num_layers: int) -> Path:
    """Saves a tiny base whose transformer has the published position tables, and one head of the published size."""
    write(name, folder)
    tiny = PARTS[name]()["transformer"]
    options = {key: value for key, value in tiny.config.items() if not key.startswith("_")}
    transformer = type(tiny)(**options | _NARROW_SHAPES[name] | {"num_attention_heads": 1, "num_layers": num_layers})
    if name == "cogvideox":  # it starts as sines, which would hide whether the learned table is used
        transformer.patch_embed.pos_embedding.normal_()

    shutil.rmtree(folder / "transformer")
    transformer.save_pretrained(folder / "transformer")
    return folder


WAN_SIZES = {"wan-2.1": (81, 480, 832), "wan-2.2": (121, 704, 1280)}
"""The frames, height and width of the videos that the published models generate."""
_WAN_SHAPE = {"attention_head_dim": 128, "text_dim": 4096, "freq_dim": 256, "rope_max_seq_len": 1024}
_UMT5_XXL = {"vocab_size": 256384, "d_model": 4096, "d_kv": 64, "d_ff": 10240, "num_layers": 24, "num_heads": 64}
_T5_XXL = _UMT5_XXL | {"vocab_size": 32128, "feed_forward_proj": "gated-gelu", "is_gated_act": True}
_PUBLISHED_SHAPES = {
    "cogvideox": {
        "transformer": {"num_attention_heads": 48, "attention_head_dim": 64, "num_layers": 42}
        | {"time_embed_dim": 512, "text_embed_dim": 4096, "sample_height": 60, "sample_width": 90, "sample_frames": 49},
        "vae": {"block_out_channels": [128, 256, 256, 512], "layers_per_block": 3, "norm_num_groups": 32},
        "text_encoder": _T5_XXL,
    },
    "wan-2.1": {
        "transformer": _WAN_SHAPE
        | {"num_attention_heads": 40, "num_layers": 40, "ffn_dim": 13824, "image_dim": 1280, "added_kv_proj_dim": 5120},
        "vae": {"base_dim": 96, "num_res_blocks": 2},
        "text_encoder": _UMT5_XXL,
        "image_encoder": {"hidden_size": 1280, "intermediate_size": 5120, "num_hidden_layers": 32},
    },
    "wan-2.2": {
        "transformer": _WAN_SHAPE | {"num_attention_heads": 24, "num_layers": 30, "ffn_dim": 14336},
        "vae": {"base_dim": 160, "decoder_base_dim": 256, "num_res_blocks": 2},
        "text_encoder": _UMT5_XXL,
    },
}


def write_published_configs(name: str, folder: Path) -> Path:
    """Writes a base model whose configs have the published widths and depths, and returns its folder.

    Its weights stay tiny, so it suits only dry runs, which read no weights.
    """
    write(name, folder)
    for part, shape in _PUBLISHED_SHAPES[name].items():
        path = folder / part / "config.json"
        path.write_text(json.dumps(json.loads(path.read_text()) | shape))
    return folder
