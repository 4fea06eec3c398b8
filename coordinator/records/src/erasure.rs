//! Tenant erasure in the record files. The tenant's entries are anonymized, not deleted, so that totals stay correct and no
//! admin action disappears.

use std::io;
use std::ops::Range;
use std::path::Path;

use helixflow_proto::v1::{RecordEntry, RecordKind};

use crate::frame;
use crate::log::RecordLog;

/// Removes what the tenant or its users have chosen, and what points to them.
pub fn anonymise(entry: &mut RecordEntry) {
    let request_id = (entry.kind() == RecordKind::Usage).then_some(&mut entry.request_id);
    let names = [&mut entry.tenant, &mut entry.user, &mut entry.api_key, &mut entry.details];
    names.into_iter().chain(request_id).for_each(String::clear);
}

impl RecordLog {
    /// Returns the number of a tenant's entries, and anonymises them if `erases`.
    pub(crate) async fn find_tenant(&self, tenant: &str, erases: bool) -> io::Result<u64> {
        self.flush().await;
        if self.is_stalled() {
            return Err(io::Error::other("some records are still waiting to be written: check the disk"));
        }
        self.find_in_files(tenant, erases).await
    }

    /// The same for a log that has no writer.
    pub(crate) async fn find_in_files(&self, tenant: &str, erases: bool) -> io::Result<u64> {
        let mut count = 0;
        for (_, path) in self.segments().list()? {
            let _no_shipment = self.shipment.lock().await;
            match self.find_in_segment(&path, tenant, erases).await {
                // It has expired, or is in the database.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                found => count += found?,
            }

            tokio::task::yield_now().await;
        }

        Ok(count)
    }

    /// Each frame is overwritten by one of the same length, so the writer and the shipper keep their places.
    async fn find_in_segment(&self, path: &Path, tenant: &str, erases: bool) -> io::Result<u64> {
        let disk = &self.segments().env.disk;
        let is_complete = !self.is_open(path);
        let changes = changes(&disk.read(path)?, tenant, is_complete);
        if erases && !changes.is_empty() {
            let mut file = disk.open(path)?;
            changes.iter().try_for_each(|(offset, bytes)| file.write_at(*offset as u64, bytes))?;
            file.sync().await?;
        }

        Ok(changes.len() as u64)
    }
}

/// Returns what to write where, to take a tenant out of a file. What is no frame and has its name becomes zeros, unless it is still being written.
fn changes(bytes: &[u8], tenant: &str, is_complete: bool) -> Vec<(usize, Vec<u8>)> {
    let wipe = |gap: Range<usize>| {
        // With its header, the end of a file that was cut off is not taken for damage.
        let start = gap.start + frame::HEADER_BYTES;
        let rest = bytes.get(start..gap.end)?;
        rest.windows(tenant.len()).any(|text| text == tenant.as_bytes()).then(|| (start, vec![0; rest.len()]))
    };

    let mut changes = Vec::new();
    let mut end = 0;
    for (place, mut entry) in frame::frames(bytes) {
        changes.extend(wipe(end..place.start));
        end = place.end;
        if entry.tenant == tenant {
            anonymise(&mut entry);
            changes.push((place.start, frame::encode_padded(&entry, place.len())));
        }
    }

    changes.extend(wipe(end..bytes.len()).filter(|_| is_complete));
    changes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_also_leaves_a_frame_that_is_damaged_or_cut_off() {
        let mut bytes = Vec::new();
        for (tenant, user) in [("acme", "anna"), ("other", "acme"), ("acme", "bert"), ("acme", "carla")] {
            frame::encode(
                &RecordEntry { tenant: tenant.into(), user: user.into(), ..Default::default() },
                &mut bytes,
            );
        }

        bytes[0] ^= 1;
        bytes.pop();

        let before = frame::decode(&bytes);
        assert_eq!(changes(&bytes, "acme", false).len(), 2);

        for (offset, new) in changes(&bytes, "acme", true) {
            bytes[offset..offset + new.len()].copy_from_slice(&new);
        }

        let text = String::from_utf8_lossy(&bytes);
        let after = frame::decode(&bytes);
        assert!(
            text.matches("acme").count() == 1
                && !["anna", "bert", "carl"].iter().any(|user| text.contains(user))
        );
        assert_eq!(after.entries, [before.entries[0].clone(), RecordEntry::default()]);
        assert_eq!((after.length, after.damaged), (before.length, before.damaged));
    }
}
