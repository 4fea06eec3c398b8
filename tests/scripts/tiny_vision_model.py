"""Writes a LLaVA model with random weights, two layers in each tower, and the tokenizer of SmolLM2.

An image has 16 tokens.
Usage: FOLDER
"""

import sys

import safetensors.torch
import torch
import transformers

TOKENIZER = "HuggingFaceTB/SmolLM2-135M-Instruct"
IMAGE_SIZE, PATCH_SIZE = 32, 8
TEMPLATE = (
    "{% for tool in tools or [] %}{{ tool | tojson }}\n{% endfor %}"
    "{% for message in messages %}<|im_start|>{{ message.role }}\n"
    "{% if message.content is string %}{{ message.content }}{% else %}"
    "{% for part in message.content %}{{ '<image>' if part.type == 'image' else part.text }}{% endfor %}"
    "{% endif %}<|im_end|>\n{% endfor %}"
    "{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
)


def main(folder: str) -> None:
    tokenizer = transformers.AutoTokenizer.from_pretrained(TOKENIZER)
    tokenizer.add_special_tokens({"additional_special_tokens": ["<image>"]})
    tokenizer.chat_template = TEMPLATE
    # With the usual range of 0.02, all tokens would be about equally likely, whatever the image shows.
    tower = {"hidden_size": 128, "intermediate_size": 256, "num_hidden_layers": 2, "num_attention_heads": 2}
    config = transformers.LlavaConfig(
        vision_config=transformers.CLIPVisionConfig(image_size=IMAGE_SIZE, patch_size=PATCH_SIZE, **tower),
        text_config=transformers.LlamaConfig(vocab_size=len(tokenizer), initializer_range=0.2, **tower),
        image_token_index=tokenizer.convert_tokens_to_ids("<image>"),
        image_seq_length=(IMAGE_SIZE // PATCH_SIZE) ** 2,
    )
    torch.manual_seed(0)
    transformers.LlavaForConditionalGeneration(config).save_pretrained(folder)
    # vLLM reads the names of published checkpoints, which transformers no longer writes.
    file = f"{folder}/model.safetensors"
    weights = {
        name.replace("vision_tower.", "vision_tower.vision_model."): tensor.clone()
        for name, tensor in safetensors.torch.load_file(file).items()
    }
    safetensors.torch.save_file(weights, file, {"format": "pt"})
    transformers.LlavaProcessor(
        transformers.CLIPImageProcessor(size={"shortest_edge": IMAGE_SIZE}, crop_size=IMAGE_SIZE),
        tokenizer,
        patch_size=PATCH_SIZE,
        vision_feature_select_strategy="default",
        num_additional_image_tokens=1,
        chat_template=TEMPLATE,
    ).save_pretrained(folder)


if __name__ == "__main__":
    main(sys.argv[1])
