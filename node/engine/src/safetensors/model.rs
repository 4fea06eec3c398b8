//! A model in safetensors files as a tensor source: which tensors the engine reads, from where, and in which type.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::ops::Range;

use helixflow_base::{Bytes, LayerRange, ModelTask, Quantization};
use safetensors::tensor::TensorInfo;

use super::config::{Settings, SmallFiles};
use super::names::{in_engine, in_transformers, is_unused};
use super::quantize::{Dtype, convert, fits_f16};
use super::{SafetensorsError, SafetensorsFile, decoder, encoder};
use crate::compute::cpu::EncoderParameters;
use crate::compute::hyperparameters::MAX_SIZE;
use crate::compute::{Architecture, Hyperparameters, LoadError, reads_tensor};
use crate::families::{Family, ModelType};
use crate::gguf::{TensorType, layer_tensor};
use crate::tensors::{TensorDescription, TensorSource};

const EMBEDDING: &str = "token_embd.weight";
const OUTPUT: &str = "output.weight";
/// Small matrices that are not quantized: errors in BERT's would be in every result, and those of a router would choose other experts.
const UNQUANTIZED: [&str; 5] =
    ["position_embd.weight", "token_types.weight", "cls.weight", "cls.output.weight", "ffn_gate_inp.weight"];

#[derive(Debug)]
enum Parameters {
    Decoder(Hyperparameters),
    Encoder(EncoderParameters),
}

/// A tensor that the engine reads.
#[derive(Debug)]
struct Tensor {
    /// The index of its file, and its name and entry there.
    file: usize,
    stored_name: String,
    stored: TensorInfo,
}

/// Tensors by the engine's names.
type Tensors = BTreeMap<String, Tensor>;

/// A model that the engine runs from safetensors files.
#[derive(Debug)]
pub struct SafetensorsModel {
    architecture: Architecture,
    parameters: Parameters,
    files: Vec<SafetensorsFile>,
    tensors: Tensors,
    quantization: Quantization,
    /// See [`ModelType::norm_offset`].
    norm_offset: f32,
}

impl SafetensorsModel {
    /// Reads the configuration, and refuses a model that the engine would not compute as transformers does. Needs the headers of all
    /// files, but no tensor data. `small_files` has the JSON files by their paths inside the folder.
    ///
    /// The `check` functions of the engine then find tensors that are missing, or have the wrong type or shape.
    pub fn new(
        small_files: &BTreeMap<String, Vec<u8>>,
        files: Vec<SafetensorsFile>,
        quantization: Quantization,
    ) -> Result<Self, SafetensorsError> {
        let config = Settings::read(small_files, "config.json")?;
        let decoder = decoder_type(&config)?;
        let architecture = decoder.map_or(Architecture::Bert, |(family, _)| Architecture::Decoder(family));
        config.refuse(&["quantization_config"])?;

        // Settings come before tensors: they explain better why a model is refused.
        let vocab_size = vocab_size(&files, architecture);
        let (parameters, is_tied) = read_parameters(small_files, config, decoder, vocab_size.unwrap_or(0))?;
        let mut tensors = index(&files, architecture)?;
        tensors.retain(|name, _| match &parameters {
            Parameters::Decoder(_) => !is_tied || name != OUTPUT,
            Parameters::Encoder(encoder) => encoder.task == ModelTask::Rerank || !name.starts_with("cls."),
        });

        if vocab_size.is_none() {
            return Err(missing(architecture, EMBEDDING));
        }
        if !is_tied && !tensors.contains_key(OUTPUT) {
            return Err(missing(architecture, OUTPUT));
        }

        let norm_offset = decoder.map_or(0.0, |(_, model_type)| model_type.norm_offset);
        Ok(Self { architecture, parameters, files, tensors, quantization, norm_offset })
    }

    /// Returns the file names and byte ranges that a shard with these layers reads, in order. Adjacent tensors share a range. The
    /// shard with layer 0 also reads all tensors outside the layers.
    pub fn byte_ranges(&self, layers: LayerRange) -> Vec<(String, Range<u64>)> {
        let read = self.tensors.iter().filter(|(name, _)| reads_tensor(layers, name));
        let range = |tensor: &Tensor| {
            let file = &self.files[tensor.file];
            (file.name.clone(), file.range(&tensor.stored))
        };
        let mut ranges: Vec<_> = read.map(|(_, tensor)| range(tensor)).collect();
        ranges.sort_unstable_by(|(left, a), (right, b)| (left, a.start).cmp(&(right, b.start)));

        ranges.dedup_by(|(file, next), (previous_file, previous)| {
            let is_adjacent = file == previous_file && next.start == previous.end;
            if is_adjacent {
                previous.end = next.end;
            }
            is_adjacent
        });

        ranges
    }

    /// Returns the memory of all weights after quantization.
    pub fn weight_bytes(&self) -> Bytes {
        self.bytes_of(|_| true)
    }

    /// Returns the part of [`Self::weight_bytes`] that belongs to no layer: the embedding, the final norm and the output layer.
    pub fn outside_layers_bytes(&self) -> Bytes {
        self.bytes_of(|name| layer_tensor(name).is_none())
    }

    fn bytes_of(&self, counts: impl Fn(&str) -> bool) -> Bytes {
        let bytes = |(name, tensor): (&String, &Tensor)| {
            let elements =
                tensor.stored.shape.iter().try_fold(1_usize, |count, size| count.checked_mul(*size))?;
            self.kind(name, tensor).ok()?.row_bytes(elements)
        };

        let counted = self.tensors.iter().filter(|(name, _)| counts(name));
        Bytes(counted.filter_map(bytes).fold(0, |sum, bytes| sum.saturating_add(bytes as u64)))
    }

    fn tensor(&self, name: &str) -> Result<&Tensor, SafetensorsError> {
        self.tensors.get(name).ok_or_else(|| missing(self.architecture, name))
    }

    fn data(&self, tensor: &Tensor) -> Result<&[u8], SafetensorsError> {
        let file = &self.files[tensor.file];
        file.bytes(&tensor.stored).ok_or_else(|| file.bad_tensor(&tensor.stored_name, "has not been fetched"))
    }

    /// Chooses the type of a tensor from its name and its header entry.
    fn kind(&self, name: &str, tensor: &Tensor) -> Result<TensorType, SafetensorsError> {
        let dtype = tensor.dtype()?;
        let [_, .., columns] = tensor.stored.shape[..] else { return Ok(TensorType::F32) };

        // Four bits in the output layer would cost more quality than anywhere else.
        let is_output = name == OUTPUT || (name == EMBEDDING && !self.tensors.contains_key(OUTPUT));
        let choices: &[TensorType] = match self.quantization {
            _ if UNQUANTIZED.contains(&layer_tensor(name).map_or(name, |(_, tensor)| tensor)) => &[],
            Quantization::None => &[],
            // Quantized weights imply 8-bit activations. Together they take the embeddings of short texts below a cosine of 0.999
            // to the exact ones, and encoders are small.
            Quantization::Q8_0 if matches!(self.architecture, Architecture::Bert) && name != EMBEDDING => {
                return Ok(TensorType::F16);
            }
            Quantization::Q4K if !is_output => &[TensorType::Q4K, TensorType::Q8_0],
            Quantization::Q4K | Quantization::Q8_0 => &[TensorType::Q8_0],
        };

        let floats = if dtype == Dtype::F32 { TensorType::F32 } else { TensorType::F16 };
        Ok(choices.iter().copied().find(|kind| kind.row_bytes(columns).is_some()).unwrap_or(floats))
    }
}

impl Tensor {
    fn dtype(&self) -> Result<Dtype, SafetensorsError> {
        Dtype::of(self.stored.dtype).ok_or_else(|| SafetensorsError::UnsupportedDtype {
            tensor: self.stored_name.clone(),
            dtype: self.stored.dtype.to_string(),
        })
    }
}

impl TensorSource for SafetensorsModel {
    fn architecture(&self) -> Result<Architecture, LoadError> {
        Ok(self.architecture)
    }

    fn hyperparameters(&self) -> Result<Hyperparameters, LoadError> {
        match &self.parameters {
            Parameters::Decoder(hyper) => Ok(hyper.clone()),
            Parameters::Encoder(_) => Err(LoadError::OnlyEmbeds),
        }
    }

    fn encoder_parameters(&self) -> Result<EncoderParameters, LoadError> {
        match &self.parameters {
            Parameters::Decoder(_) => {
                Err(LoadError::OtherArchitecture { found: self.architecture.as_str().to_owned() })
            }
            Parameters::Encoder(parameters) => Ok(parameters.clone()),
        }
    }

    fn names(&self) -> Vec<&str> {
        self.tensors.keys().map(String::as_str).collect()
    }

    fn contains(&self, name: &str) -> bool {
        self.tensors.contains_key(name)
    }

    fn describe(&self, name: &str) -> Result<TensorDescription, LoadError> {
        let tensor = self.tensor(name)?;
        let dimensions = tensor.stored.shape.iter().rev().copied().collect();
        Ok(TensorDescription {
            stored_name: tensor.stored_name.clone(),
            kind: self.kind(name, tensor)?,
            dimensions,
        })
    }

    fn loaded_type(&self, name: &str) -> Result<TensorType, LoadError> {
        let tensor = self.tensor(name)?;
        let kind = self.kind(name, tensor)?;
        let fits = kind != TensorType::F16 || fits_f16(tensor.dtype()?, self.data(tensor)?);
        self.release(name);
        Ok(if fits { kind } else { TensorType::F32 })
    }

    fn read(&self, name: &str, kind: TensorType) -> Result<Cow<'_, [u8]>, LoadError> {
        let tensor = self.tensor(name)?;
        let dtype = tensor.dtype()?;
        let raw = self.data(tensor)?;
        let has_offset = self.norm_offset != 0.0 && name.ends_with("norm.weight");
        let bytes = match (dtype, kind) {
            _ if has_offset => convert(dtype, raw, self.norm_offset, kind).map(Cow::Owned),
            (Dtype::F32, TensorType::F32) | (Dtype::F16, TensorType::F16) => {
                kind.all_finite(raw).then_some(Cow::Borrowed(raw))
            }
            _ => convert(dtype, raw, 0.0, kind).map(Cow::Owned),
        };

        let reason = "holds a weight that is not finite, or too large to quantize";
        Ok(bytes.ok_or_else(|| self.files[tensor.file].bad_tensor(&tensor.stored_name, reason))?)
    }

    fn release(&self, name: &str) {
        if let Some(tensor) = self.tensors.get(name) {
            self.files[tensor.file].release(&tensor.stored);
        }
    }
}

type Decoder = (&'static Family, &'static ModelType);

/// Returns the family of a model and the form of its configuration; `None` for BERT.
fn decoder_type(config: &Settings) -> Result<Option<Decoder>, SafetensorsError> {
    let name = config.text("model_type");
    let bert = Architecture::Bert.as_str();
    let decoder = Family::of_model_type(name);
    let known = Vec::from_iter(Family::all_model_types()).join(", ");
    config.require(decoder.is_some() || name == bert, "model_type", &format!("{known} or {bert}"))?;
    Ok(decoder)
}

/// Returns the parameters, and whether the model goes without an output layer of its own.
fn read_parameters(
    small_files: &SmallFiles,
    config: Settings,
    decoder: Option<Decoder>,
    vocab_size: usize,
) -> Result<(Parameters, bool), SafetensorsError> {
    let Some((family, model_type)) = decoder else {
        return Ok((Parameters::Encoder(encoder::parameters(small_files, config, vocab_size)?), true));
    };

    let generates =
        |class: &str| class.ends_with("ForCausalLM") || class.ends_with("ForConditionalGeneration");
    config.require(config.class().is_none_or(generates), "architectures", "a class that generates text")?;

    let is_embedder = small_files.contains_key(encoder::MODULES);
    config.require(
        !is_embedder,
        "model_type",
        "bert for a model of sentence-transformers, which has a modules.json",
    )?;

    let text = (model_type.settings)(config);
    let hyper = decoder::hyperparameters(&text, family, model_type, vocab_size)?;
    Ok((Parameters::Decoder(hyper), text.is_true("tie_word_embeddings")))
}

/// Returns the rows of the embedding, which may include padding, if it is a matrix of a plausible size.
fn vocab_size(files: &[SafetensorsFile], architecture: Architecture) -> Option<usize> {
    let mut tensors = files.iter().flat_map(|file| &file.tensors);
    let (_, embedding) =
        tensors.find(|(name, _)| in_engine(architecture, name).is_some_and(|name| name == EMBEDDING))?;
    embedding.shape.first().copied().filter(|rows| (1..=MAX_SIZE).contains(rows))
}

/// Finds the tensors of all files, and refuses those that the engine would wrongly leave out.
fn index(files: &[SafetensorsFile], architecture: Architecture) -> Result<Tensors, SafetensorsError> {
    let mut tensors = Tensors::new();
    for (file, content) in files.iter().enumerate() {
        for (stored_name, stored) in content.tensors.iter().filter(|(name, _)| !is_unused(name)) {
            let name = in_engine(architecture, stored_name);
            let name =
                name.ok_or_else(|| SafetensorsError::UnsupportedTensor { tensor: stored_name.clone() })?;
            if tensors
                .insert(name, Tensor { file, stored_name: stored_name.clone(), stored: stored.clone() })
                .is_some()
            {
                return Err(SafetensorsError::Duplicate { tensor: stored_name.clone() });
            }
        }
    }

    Ok(tensors)
}

fn missing(architecture: Architecture, name: &str) -> SafetensorsError {
    let stored = in_transformers(architecture, name);
    SafetensorsError::Missing { name: format!("tensor {:?}", stored.as_deref().unwrap_or(name)) }
}
