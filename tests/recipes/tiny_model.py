"""Writes a model with random weights for llama-server: `tiny_model.py FILE`."""

import string
import sys

import gguf
import numpy

WIDTH, HEADS = 64, 4
SPECIAL = ["<unk>", "<s>", "</s>"]
BYTES = [f"<0x{byte:02X}>" for byte in range(256)]
TOKENS = SPECIAL + BYTES

model = gguf.GGUFWriter(sys.argv[1], "llama")
model.add_context_length(256)
model.add_block_count(1)
model.add_embedding_length(WIDTH)
model.add_feed_forward_length(WIDTH)
model.add_head_count(HEADS)
model.add_layer_norm_rms_eps(1e-5)

model.add_tokenizer_model("llama")
model.add_token_list(TOKENS)
model.add_token_types([gguf.TokenType.CONTROL] * len(SPECIAL) + [gguf.TokenType.BYTE] * len(BYTES))

shapes = {"output_norm": (WIDTH,)}
for name in ["token_embd", "output"]:
    shapes[name] = (len(TOKENS), WIDTH)
for name in ["attn_norm", "ffn_norm"]:
    shapes[f"blk.0.{name}"] = (WIDTH,)
for name in ["attn_q", "attn_k", "attn_v", "attn_output", "ffn_gate", "ffn_up", "ffn_down"]:
    shapes[f"blk.0.{name}"] = (WIDTH, WIDTH)
random = numpy.random.default_rng(0)
weights = {name: random.normal(0, 0.02, shape) for name, shape in shapes.items()}

# llama-server responds with 500 if the output is invalid UTF-8, as random bytes usually are. So the
# first dimension is constant, and gives the letters far higher logits than all other tokens.
letters = [len(SPECIAL) + ord(letter) for letter in string.ascii_lowercase]
weights["token_embd"][:, 0] = 1
weights["output_norm"][0] = 1
weights["output"][letters, 0] = 5

for name, weight in weights.items():
    model.add_tensor(f"{name}.weight", weight.astype(numpy.float32))

model.write_header_to_file()
model.write_kv_data_to_file()
model.write_tensors_to_file()
model.close()
