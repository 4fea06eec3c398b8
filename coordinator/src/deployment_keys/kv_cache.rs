//! The key `kv_cache` of a deployment file, whose sizes have units.

use bytesize::ByteSize;
use helixflow_proto::v1::KvCacheOptions;
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

const AUTO: &str = "auto";
/// The units in which sizes are written, the largest first.
const UNITS: [(&str, u64); 6] = [
    ("TiB", 1 << 40),
    ("TB", 1_000_000_000_000),
    ("GiB", 1 << 30),
    ("GB", 1_000_000_000),
    ("MiB", 1 << 20),
    ("MB", 1_000_000),
];

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, expecting = "the keys `host` and `disk`")]
pub(super) struct KvCacheKeys {
    #[serde(serialize_with = "write_size", deserialize_with = "size_or_auto")]
    host: Option<u64>,
    #[serde(
        serialize_with = "write_size",
        deserialize_with = "size",
        skip_serializing_if = "Option::is_none"
    )]
    disk: Option<u64>,
}

impl From<KvCacheKeys> for KvCacheOptions {
    fn from(KvCacheKeys { host, disk }: KvCacheKeys) -> Self {
        Self { host_bytes: host, disk_bytes: disk }
    }
}

impl From<KvCacheOptions> for KvCacheKeys {
    fn from(options: KvCacheOptions) -> Self {
        Self { host: options.host_bytes, disk: options.disk_bytes }
    }
}

fn parse<E: Error>(text: &str, advice: &str) -> Result<u64, E> {
    text.trim().parse().map(|ByteSize(bytes)| bytes).map_err(|_| E::custom(advice))
}

fn size<'de, D: Deserializer<'de>>(input: D) -> Result<Option<u64>, D::Error> {
    Option::<String>::deserialize(input)?.map(|text| parse(&text, "use a size such as 2TB")).transpose()
}

fn size_or_auto<'de, D: Deserializer<'de>>(input: D) -> Result<Option<u64>, D::Error> {
    let text = Option::<String>::deserialize(input)?.filter(|text| !text.trim().eq_ignore_ascii_case(AUTO));
    text.map(|text| parse(&text, "use a size such as 200GiB, or auto")).transpose()
}

/// Writes the exact size, since a rounded one would start a rollout when it is applied again.
#[expect(clippy::ref_option, reason = "serde passes a reference to the field")]
fn write_size<S: Serializer>(size: &Option<u64>, output: S) -> Result<S::Ok, S::Error> {
    let Some(bytes) = size else { return output.serialize_str(AUTO) };
    let (unit, factor) =
        UNITS.into_iter().find(|(_, factor)| bytes.is_multiple_of(*factor)).unwrap_or(("B", 1));
    output.collect_str(&format_args!("{}{unit}", bytes / factor))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sizes_are_read_as_people_write_them_and_exported_exactly() {
        let read = |text: &str| serde_saphyr::from_str::<KvCacheKeys>(text);
        for (given, exported) in [
            ("Auto", "auto"),
            ("200 GiB", "200GiB"),
            ("64Gi", "64GiB"),
            ("1.5tb", "1500GB"),
            ("'500G'", "500GB"),
            ("7654321", "7654321B"),
        ] {
            let keys = read(&format!("host: {given}")).unwrap();
            let json = serde_json::json!(keys);
            assert!(json["host"] == exported && read(&json.to_string()).unwrap() == keys, "{json}");
        }

        for text in ["disk: auto", "host: -1GB", "host: 50%", "host: true"] {
            assert!(read(text).unwrap_err().to_string().contains("use a size"), "{text}");
        }
    }
}
