"""Writes a sentence as speech into a WAV file, with a Piper voice from the Hugging Face Hub.

Usage: TEXT FILE
"""

import sys
import wave

import huggingface_hub
import piper

REPOSITORY, VOICE = "rhasspy/piper-voices", "en/en_US/ljspeech/medium/en_US-ljspeech-medium.onnx"


def main(text: str, file: str) -> None:
    model, config = (huggingface_hub.hf_hub_download(REPOSITORY, name) for name in (VOICE, f"{VOICE}.json"))
    # Without noise, the speech is the same in every run.
    settings = piper.SynthesisConfig(noise_scale=0, noise_w_scale=0)
    with wave.open(file, "wb") as audio:
        piper.PiperVoice.load(model, config).synthesize_wav(text, audio, settings)


if __name__ == "__main__":
    main(*sys.argv[1:])
