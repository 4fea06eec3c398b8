"""What transformers and sentence-transformers compute, in 32-bit floats on the CPU, and the inputs that they get."""

import json
from dataclasses import dataclass

import torch
from sentence_transformers import CrossEncoder, SentenceTransformer
from transformers import AutoModelForCausalLM, AutoTokenizer, PreTrainedTokenizerFast

from processes import ROOT

AWKWARD_TEXTS: list[str] = json.loads((ROOT / "tests/data/tokenizer/strings.json").read_text(encoding="utf-8"))
LONG_TEXTS = [path.read_text(encoding="utf-8") for path in sorted((ROOT / "tests/data/texts").glob("*.txt"))]
POSITIONS_PER_TEXT = 256
# Every so many of the awkward texts are embedded.
EMBEDDING_STRIDE = 8

CONVERSATIONS = [
    [{"role": role, "content": content} for role, content in turns]
    for turns in (
        [("user", "What is the capital of France?")],
        [("system", "Answer in one word."), ("user", "What color is the sky?")],
        [("system", ""), ("user", "  Spaces and line breaks stay.\r\n\n\t")],
        [
            ("user", "Add 12 and 30."),
            ("assistant", "42"),
            ("user", "Double it."),
            ("assistant", "84"),
            ("user", "Why?"),
        ],
        [
            ("system", "Réponds en français."),
            ("user", "你好 👩‍🚀"),
            ("assistant", "Привет!"),
            ("user", "e\u0301 مرحبا"),
        ],
        [("user", "{{ bos_token }} {% if true %} <b>&amp;</b> \"quoted\" 'twice' \\n")],
    )
]

# All are on one topic, like a retriever's candidates: unrelated documents get the same score but for rounding.
QUERIES = [
    "How many people live in Berlin?",
    "what to see in berlin",
    "How do people in Berlin get around the city?",
    "When did Berlin become the capital of Germany?",
]
DOCUMENTS = [
    "Berlin has about 3.7 million inhabitants, more than any other city in Germany.",
    "Many people visit Berlin to see its museums, the Brandenburg Gate and what is left of the Wall.",
    "Paris is the capital of France, and about two million people live in the city.",
    "Most Berliners get around by U-Bahn, tram or bicycle; few households in the city own a car.",
    "Berlin became the capital of the German Empire in 1871, when 800,000 people lived there.",
    "Bonn was the capital of West Germany until the government moved to Berlin.",
    "The cafés of Kreuzberg, a district of Berlin, serve breakfast until the evening.",
    "Trains from Hamburg reach Berlin's main station in less than two hours.",
    "From the television tower, visitors can see the whole German capital.",
    "Before the war, over four million people lived in Berlin, and they travelled mostly by tram.",
]


@dataclass
class LanguageReference:
    """The token ids of `AWKWARD_TEXTS` and of `CONVERSATIONS`, and prompts with the likeliest token after each."""

    texts: list[list[int]]
    texts_by_auto_tokenizer: list[list[int]]
    conversations: list[list[int]]
    predictions: list[tuple[list[int], int]]


@dataclass
class EmbeddingReference:
    """A text with the number of its tokens, after truncation, and its vector of unit length."""

    text: str
    tokens: int
    is_truncated: bool
    vector: list[float]


def language_reference(repository: str, with_predictions: bool = True) -> LanguageReference:
    # This class loads tokenizer.json as it is. AutoTokenizer chooses GPT-2's class, which replaces the pre-tokenizer.
    tokenizer = PreTrainedTokenizerFast.from_pretrained(repository)
    automatic = AutoTokenizer.from_pretrained(repository)
    predictions = []
    if with_predictions:
        model = AutoModelForCausalLM.from_pretrained(repository, dtype=torch.float32)
        for text in LONG_TEXTS:
            ids = tokenizer.encode(text)[:POSITIONS_PER_TEXT]
            with torch.inference_mode():
                likeliest = model(torch.tensor([ids])).logits[0].argmax(dim=-1).tolist()
            predictions += [(ids[: position + 1], token) for position, token in enumerate(likeliest)]
    return LanguageReference(
        [tokenizer.encode(text) for text in AWKWARD_TEXTS],
        [automatic.encode(text) for text in AWKWARD_TEXTS],
        [
            tokenizer.apply_chat_template(turns, add_generation_prompt=True, return_dict=False)
            for turns in CONVERSATIONS
        ],
        predictions,
    )


def embedding_reference(repository: str) -> list[EmbeddingReference]:
    model = SentenceTransformer(repository, device="cpu", model_kwargs={"dtype": torch.float32})
    # HelixFlow refuses an empty text. The last one is longer than any of the models' contexts.
    texts = [*filter(None, AWKWARD_TEXTS[::EMBEDDING_STRIDE]), *DOCUMENTS, "".join(LONG_TEXTS).strip()]
    counts = model.preprocess(texts)["attention_mask"].sum(dim=1).tolist()
    vectors = model.encode(texts, batch_size=1, normalize_embeddings=True).tolist()
    return [
        EmbeddingReference(text, tokens, tokens == model.max_seq_length, vector)
        for text, tokens, vector in zip(texts, counts, vectors, strict=True)
    ]


def reranking_reference(repository: str) -> list[list[float]]:
    """Returns the score of each of `DOCUMENTS` for each of `QUERIES`."""
    model = CrossEncoder(repository, device="cpu", model_kwargs={"dtype": torch.float32})
    pairs = [[(query, document) for document in DOCUMENTS] for query in QUERIES]
    return [model.predict(batch, activation_fn=torch.nn.Sigmoid()).tolist() for batch in pairs]
