//! The conversion of a frozen copy into its type, and the macros that declare such copies.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use helixflow_model::{
    ArchitectureName, Bytes, ClusterId, CoordinatorId, DeviceFeature, Epoch, FeatureLevel, Generation,
    Incarnation, KeyId, ModelId, NodeId, Region, ReplicaId, Sequence, SessionId, TenantId, UnixMillis,
};
use serde::{
    Deserialize, Deserializer,
    de::{DeserializeOwned, Error},
};

use crate::state::{Key, KeyDigest, KeyTable, Month, NodeUuid, PrivateKey, SharedMap, StreamSecret, Traffic};

/// A type that the positional formats contain.
pub(crate) trait Frozen: Sized {
    /// Its frozen copy.
    type Old: DeserializeOwned;

    fn from_old(old: Self::Old) -> Self;
}

/// The frozen copy of a type.
pub(super) type OldOf<T> = <T as Frozen>::Old;

/// The payload of a variant that no release wrote. It has no value, so bytes that name the variant are refused.
#[derive(Deserialize)]
pub(crate) enum Unused {}

/// Declares a copy of a struct with these fields in this order. The `newer` fields get their defaults.
macro_rules! copy_of_struct {
    (
        $(#[$doc:meta])* $visibility:vis $copy:ident = $type:ident { $($field:ident: $of:ty),* $(,)? }
        $(newer { $($newer:ident),* })?
    ) => {
        $(#[$doc])*
        #[derive(Deserialize)]
        $visibility struct $copy {
            $($field: OldOf<$of>,)*
        }

        impl From<$copy> for $type {
            fn from(old: $copy) -> Self {
                Self { $($field: <$of>::from_old(old.$field),)* $($($newer: Default::default(),)*)? }
            }
        }
    };
}

/// Implements [`Frozen`] for structs, each written as for `copy_of_struct`.
macro_rules! freeze_structs {
    ($($type:ident $fields:tt $(newer $newer:tt)?;)*) => {$(
        const _: () = {
            super::frozen::copy_of_struct!(pub(crate) Old = $type $fields $(newer $newer)?);

            impl Frozen for $type {
                type Old = Old;

                fn from_old(old: Old) -> Self {
                    old.into()
                }
            }
        };
    )*};
}

/// Implements [`Frozen`] for enums with these variants in this order. Variants in brackets exist only in the copy, `Old`. The arms
/// under `from_old` convert them.
macro_rules! freeze_enums {
    ($(
        $(#[$attribute:meta])* $type:ident {$(
            $variant:ident $({ $($field:ident: $of:ty),* })? $(($($item:ident: $item_of:ty),*))?
            $([$($dropped:ident($($payload:ty),*)),*])?
        ),* $(,)?}
        $(from_old { $($old:pat => $from_old:expr,)* })?;
    )*) => {$(
        const _: () = {
            #[derive(Deserialize)]
            $(#[$attribute])*
            pub(crate) enum Old {$(
                $variant $({ $($field: OldOf<$of>),* })? $(($(OldOf<$item_of>),*))?,
                $($($dropped($($payload),*),)*)?
            )*}

            impl Frozen for $type {
                type Old = Old;

                fn from_old(old: Old) -> Self {
                    match old {
                        $(Old::$variant $({ $($field),* })? $(($($item),*))? => {
                            Self::$variant $({ $($field: <$of>::from_old($field)),* })? $(($(<$item_of>::from_old($item)),*))?
                        })*
                        $($($old => $from_old,)*)?
                    }
                }
            }
        };
    )*};
}

pub(super) use {copy_of_struct, freeze_enums, freeze_structs};

/// Implements [`Frozen`] for numbers and names, which have no fields to gain.
macro_rules! freeze_scalars {
    ($($type:ty),* $(,)?) => {$(
        impl Frozen for $type {
            type Old = Self;

            fn from_old(old: Self) -> Self {
                old
            }
        }
    )*};
}

freeze_scalars! {
    bool, u32, u64, String, Bytes, ClusterId, CoordinatorId, DeviceFeature, Epoch, FeatureLevel, Generation,
    Incarnation, KeyDigest, KeyId, ModelId, Month, NodeId, NodeUuid, PrivateKey, Region, ReplicaId, Sequence,
    SessionId, StreamSecret, TenantId, Traffic, UnixMillis,
}

impl<T: Frozen> Frozen for Option<T> {
    type Old = Option<T::Old>;

    fn from_old(old: Self::Old) -> Self {
        old.map(T::from_old)
    }
}

impl<T: Frozen> Frozen for Arc<T> {
    type Old = T::Old;

    fn from_old(old: T::Old) -> Self {
        Self::new(T::from_old(old))
    }
}

impl<A: Frozen, B: Frozen> Frozen for (A, B) {
    type Old = (A::Old, B::Old);

    fn from_old((first, second): Self::Old) -> Self {
        (A::from_old(first), B::from_old(second))
    }
}

/// Implements [`Frozen`] for collections: each is a length, then its items or its pairs of key and value.
macro_rules! freeze_collections {
    ($([$($generics:tt)*] $type:ty: $item:ty;)*) => {$(
        impl<$($generics)*> Frozen for $type {
            type Old = Vec<OldOf<$item>>;

            fn from_old(old: Self::Old) -> Self {
                old.into_iter().map(<$item>::from_old).collect()
            }
        }
    )*};
}

freeze_collections! {
    [T: Frozen] Vec<T>: T;
    [T: Frozen + Ord] BTreeSet<T>: T;
    [K: Frozen + Ord, V: Frozen] BTreeMap<K, V>: (K, V);
    [K: Frozen + Ord, V: Frozen] SharedMap<K, V>: (K, V);
}

impl Frozen for KeyTable {
    type Old = OldOf<SharedMap<KeyId, Key>>;

    fn from_old(old: Self::Old) -> Self {
        SharedMap::from_old(old).into()
    }
}

/// The architectures that were variants of an enum, in their order.
const ARCHITECTURES: [&str; 6] = ["llama", "qwen2", "qwen3", "gemma3", "other", "bert"];

/// An architecture that is stored as its index in [`ARCHITECTURES`].
pub(crate) struct IndexedArchitecture(ArchitectureName);

impl<'de> Deserialize<'de> for IndexedArchitecture {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        let index = u32::deserialize(deserializer)?;
        let name = ARCHITECTURES.get(index as usize).and_then(|name| name.parse().ok());
        let name =
            name.ok_or_else(|| Error::custom(format_args!("no architecture has the index {index}")))?;
        Ok(Self(name))
    }
}

impl Frozen for ArchitectureName {
    type Old = IndexedArchitecture;

    fn from_old(old: Self::Old) -> Self {
        old.0
    }
}
