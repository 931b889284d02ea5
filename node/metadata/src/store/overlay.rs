//! In-memory overlays that hold the rows not yet flushed to the database.
//!
//! Reads consult the active overlay, then the frozen overlay, then the database. A tombstone in an overlay
//! hides the row in the layers below. [`Layers`] combines all three. Cloning it is cheap because the maps
//! share their nodes, and later writes do not affect a clone.
//!
//! This module does not interpret rows or manage files.

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use imbl::OrdMap;
use imbl::ordmap::RangedIter;
use imbl::shared_ptr::DefaultSharedPtr;
use redb::{AccessGuard, ReadOnlyTable, ReadableTable as _, ReadableTableMetadata as _};

use super::database::Database;
use crate::fault::StorageFault;
use crate::tables::{Key, RowKey, RowOf, Rows, Table, decode};

/// Memory of a row besides its key and value: two reference-counted allocations, their pointers, its share of
/// tree nodes.
const ROW_OVERHEAD_BYTES: u64 = 120;

/// The encoded value of a row, or `None` if the row is removed.
pub(crate) type Cell = Option<Arc<[u8]>>;

/// Rows in memory, by table.
#[derive(Clone)]
pub(crate) struct Overlay {
    maps: [OrdMap<RowKey, Cell>; Table::COUNT],
    bytes: u64,
}

impl Overlay {
    pub(crate) fn new() -> Overlay {
        Overlay {
            maps: std::array::from_fn(|_| OrdMap::new()),
            bytes: 0,
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.maps.iter().all(OrdMap::is_empty)
    }

    /// Returns the approximate memory use of the overlay, in bytes.
    pub(crate) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(crate) fn row_count(&self) -> u64 {
        self.maps.iter().map(|map| map.len() as u64).sum()
    }

    pub(crate) fn rows(&self, table: Table) -> impl Iterator<Item = (&RowKey, &Cell)> {
        self.map(table).iter()
    }

    pub(crate) fn get(&self, table: Table, key: &[u8]) -> Option<&Cell> {
        self.map(table).get(key)
    }

    /// Sets a cell and returns the previous one; `None` if the overlay had none.
    pub(crate) fn set(&mut self, table: Table, key: RowKey, cell: Cell) -> Option<Cell> {
        self.bytes += row_bytes(key.len(), &cell);
        let key_bytes = key.len();
        let previous = self.maps[usize::from(table.number())].insert(key, cell);
        if let Some(previous) = &previous {
            self.bytes -= row_bytes(key_bytes, previous);
        }
        previous
    }

    /// Sets all cells of a `later` overlay.
    pub(crate) fn extend(&mut self, later: &Overlay) {
        for table in Table::ALL {
            for (key, cell) in later.rows(table) {
                self.set(table, key.clone(), cell.clone());
            }
        }
    }

    /// Undoes a [`Overlay::set`] that returned `previous`.
    pub(crate) fn restore(&mut self, table: Table, key: RowKey, previous: Option<Cell>) {
        match previous {
            Some(cell) => {
                self.set(table, key, cell);
            }
            None => {
                if let Some(cell) = self.maps[usize::from(table.number())].remove(&key) {
                    self.bytes -= row_bytes(key.len(), &cell);
                }
            }
        }
    }

    fn map(&self, table: Table) -> &OrdMap<RowKey, Cell> {
        &self.maps[usize::from(table.number())]
    }
}

fn row_bytes(key_bytes: usize, cell: &Cell) -> u64 {
    ROW_OVERHEAD_BYTES + (key_bytes + cell.as_ref().map_or(0, |value| value.len())) as u64
}

/// The database's rows at one moment. Its tables stay readable as long as this lives, even after later
/// commits or when the file is replaced.
pub(crate) struct Base {
    tables: Vec<ReadOnlyTable<&'static [u8], &'static [u8]>>,
    /// Must be dropped after the tables: closing the database would invalidate them.
    database: Arc<Database>,
}

impl Base {
    /// Opens the committed rows; every table must exist.
    pub(crate) fn open(database: Arc<Database>) -> Result<Base, StorageFault> {
        let transaction = database.begin_read()?;
        let tables = database.guarded(|| {
            let tables = Table::ALL
                .iter()
                .map(|table| transaction.open_table(table.definition()));
            Ok(tables.collect::<Result<Vec<_>, _>>()?)
        })?;
        Ok(Base { tables, database })
    }

    pub(crate) fn database(&self) -> &Arc<Database> {
        &self.database
    }

    /// Returns the number of rows, without reading them.
    pub(crate) fn row_count(&self) -> Result<u64, StorageFault> {
        let counts = self.tables.iter().map(|table| Ok(table.len()?));
        self.database.guarded(|| counts.sum())
    }

    pub(crate) fn table(&self, table: Table) -> &ReadOnlyTable<&'static [u8], &'static [u8]> {
        &self.tables[usize::from(table.number())]
    }
}

/// A range of keys for a scan.
#[derive(Clone)]
pub(crate) struct KeyRange {
    from: Bound<Vec<u8>>,
    to: Bound<Vec<u8>>,
}

impl KeyRange {
    /// All keys of a table.
    pub(crate) const ALL: KeyRange = KeyRange {
        from: Bound::Included(Vec::new()),
        to: Bound::Unbounded,
    };

    /// Returns the keys after `key`, or all keys if there is none.
    pub(crate) fn following(key: Option<impl Key>) -> KeyRange {
        key.map_or(KeyRange::ALL, |key| KeyRange::ALL.after(&key))
    }

    /// Returns the range of all keys that begin with `prefix`.
    pub(crate) fn prefix(prefix: &(impl Key + ?Sized)) -> KeyRange {
        let mut end = prefix.to_key();
        while end.pop_if(|byte| *byte == u8::MAX).is_some() {}
        let to = match end.last_mut() {
            Some(byte) => {
                *byte += 1;
                Bound::Excluded(end)
            }
            None => Bound::Unbounded,
        };
        KeyRange {
            from: Bound::Included(prefix.to_key()),
            to,
        }
    }

    /// Replaces the lower bound with `key`, inclusive.
    pub(crate) fn starting_at(self, key: &(impl Key + ?Sized)) -> KeyRange {
        KeyRange {
            from: Bound::Included(key.to_key()),
            ..self
        }
    }

    /// Replaces the lower bound with `key`, exclusive.
    pub(crate) fn after(self, key: &(impl Key + ?Sized)) -> KeyRange {
        KeyRange {
            from: Bound::Excluded(key.to_key()),
            ..self
        }
    }

    /// Replaces the upper bound with `key`, exclusive.
    pub(crate) fn before(self, key: &(impl Key + ?Sized)) -> KeyRange {
        KeyRange {
            to: Bound::Excluded(key.to_key()),
            ..self
        }
    }

    /// Maps this key range of `table` to the corresponding key range of the history table.
    pub(crate) fn in_history(&self, table: Table) -> KeyRange {
        let of_table = |key: &[u8], end: &[u8]| [&[table.number()], key, end].concat();
        // A NUL follows the key in each of its entries.
        let from = match &self.from {
            Bound::Included(key) => of_table(key, &[]),
            Bound::Excluded(key) => of_table(key, &[1]),
            Bound::Unbounded => vec![table.number()],
        };
        let to = match &self.to {
            Bound::Included(key) => of_table(key, &[1]),
            Bound::Excluded(key) => of_table(key, &[]),
            Bound::Unbounded => vec![table.number() + 1],
        };
        KeyRange {
            from: Bound::Included(from),
            to: Bound::Excluded(to),
        }
    }

    /// Whether the range can contain no key; the maps would panic for such a range.
    fn is_void(&self) -> bool {
        match (&self.from, &self.to) {
            (Bound::Included(from) | Bound::Excluded(from), Bound::Excluded(to)) => from >= to,
            _ => false,
        }
    }

    fn bounds(&self) -> (Bound<&[u8]>, Bound<&[u8]>) {
        (
            self.from.as_ref().map(Vec::as_slice),
            self.to.as_ref().map(Vec::as_slice),
        )
    }
}

/// The order in which a scan visits its keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Direction {
    Up,
    Down,
}

impl Direction {
    fn next<I: DoubleEndedIterator>(self, rows: &mut I) -> Option<I::Item> {
        match self {
            Direction::Up => rows.next(),
            Direction::Down => rows.next_back(),
        }
    }
}

/// Active overlay, frozen overlay and database at one moment.
#[derive(Clone)]
pub(crate) struct Layers {
    pub(crate) active: Arc<Overlay>,
    pub(crate) frozen: Option<Arc<Overlay>>,
    pub(crate) base: Arc<Base>,
}

impl Layers {
    /// Returns the row of `key`, if there is one.
    pub(crate) fn get<R: Rows>(&self, key: &R::Key) -> Result<Option<R::Value>, StorageFault> {
        let key = R::key(key);
        self.read(R::TABLE, &key, decode)?
            .transpose()
            .map_err(|error| self.base.database.corruption().report(error.into()))
    }

    /// Returns about how many rows `table` has, without reading the database. An unflushed row counts as new,
    /// and a tombstone as the removal of a row.
    pub(crate) fn estimated_rows(&self, table: Table) -> Result<u64, StorageFault> {
        let flushed = self.base.database.guarded(|| Ok(self.base.table(table).len()?))?;
        let overlays = self.frozen.iter().chain([&self.active]);
        let changes = overlays.flat_map(|overlay| overlay.rows(table));
        let added = changes.map(|(_, cell)| if cell.is_some() { 1 } else { -1 });
        Ok(flushed.saturating_add_signed(added.sum()))
    }

    /// Whether there is a row of `key`.
    pub(crate) fn contains<R: Rows>(&self, key: &R::Key) -> Result<bool, StorageFault> {
        Ok(self.read(R::TABLE, &R::key(key), |_| ())?.is_some())
    }

    /// Returns the value of a row as it is encoded.
    pub(crate) fn encoded(&self, table: Table, key: &[u8]) -> Result<Option<Bytes>, StorageFault> {
        self.read(table, key, Bytes::copy_from_slice)
    }

    fn read<T>(
        &self,
        table: Table,
        key: &[u8],
        then: impl FnOnce(&[u8]) -> T,
    ) -> Result<Option<T>, StorageFault> {
        let overlays = [Some(&self.active), self.frozen.as_ref()];
        for overlay in overlays.into_iter().flatten() {
            if let Some(cell) = overlay.get(table, key) {
                return Ok(cell.as_deref().map(then));
            }
        }
        let base = &self.base;
        base.database
            .guarded(|| Ok(base.table(table).get(key)?.map(|guard| then(guard.value()))))
    }

    /// Returns the rows of `range` in order.
    pub(crate) fn scan<R: Rows>(
        &self,
        range: KeyRange,
    ) -> Result<impl Iterator<Item = Result<RowOf<R>, StorageFault>> + use<'_, R>, StorageFault> {
        self.scan_with(R::TABLE, range, Direction::Up, decode_row::<R>)
    }

    /// Returns all rows of a table in key order.
    pub(crate) fn all<R: Rows, C: FromIterator<RowOf<R>>>(&self) -> Result<C, StorageFault> {
        self.scan::<R>(KeyRange::ALL)?.collect()
    }

    /// Returns the row with the lowest key in `range`.
    pub(crate) fn first<R: Rows>(&self, range: KeyRange) -> Result<Option<RowOf<R>>, StorageFault> {
        self.scan::<R>(range)?.next().transpose()
    }

    /// Returns the row with the highest key in `range`.
    pub(crate) fn last<R: Rows>(&self, range: KeyRange) -> Result<Option<RowOf<R>>, StorageFault> {
        self.scan_down::<R>(range)?.next().transpose()
    }

    /// Returns the rows of `range` in descending order.
    pub(crate) fn scan_down<R: Rows>(
        &self,
        range: KeyRange,
    ) -> Result<impl Iterator<Item = Result<RowOf<R>, StorageFault>> + use<'_, R>, StorageFault> {
        self.scan_with(R::TABLE, range, Direction::Down, decode_row::<R>)
    }

    /// Returns the keys of `range` in order. Values, which may be large, are not decoded.
    pub(crate) fn scan_keys<R: Rows>(
        &self,
        range: KeyRange,
    ) -> Result<impl Iterator<Item = Result<R::Key, StorageFault>> + use<'_, R>, StorageFault> {
        self.scan_with(R::TABLE, range, Direction::Up, |key, _| parse_key::<R>(key))
    }

    pub(crate) fn scan_with<T, D: FnMut(&[u8], &[u8]) -> Result<T, StorageFault>>(
        &self,
        table: Table,
        range: KeyRange,
        direction: Direction,
        mut decode: D,
    ) -> Result<impl Iterator<Item = Result<T, StorageFault>> + use<'_, T, D>, StorageFault> {
        let mut scan = match range.is_void() {
            true => None,
            false => Some(
                self.base
                    .database
                    .guarded(|| Scan::new(self, table, &range, direction))?,
            ),
        };
        Ok(std::iter::from_fn(move || {
            let scanned = scan.as_mut()?;
            let row = self.base.database.guarded(|| scanned.next_row(&mut decode));
            let row = row.transpose();
            if matches!(row, Some(Err(_))) {
                scan = None;
            }
            row
        }))
    }
}

fn decode_row<R: Rows>(key: &[u8], value: &[u8]) -> Result<RowOf<R>, StorageFault> {
    Ok((parse_key::<R>(key)?, decode(value)?))
}

pub(crate) fn parse_key<R: Rows>(key: &[u8]) -> Result<R::Key, StorageFault> {
    R::parse(key).ok_or_else(|| {
        StorageFault::inconsistent(format!("key {} of table {:?}", key.escape_ascii(), R::TABLE))
    })
}

type OverlayIterator<'a> = RangedIter<'a, RowKey, Cell, DefaultSharedPtr>;
type BaseIterator<'a> = redb::Range<'a, &'static [u8], &'static [u8]>;
type BaseRow<'a> = (AccessGuard<'a, &'static [u8]>, AccessGuard<'a, &'static [u8]>);

/// An iterator over an overlay's rows of a range, which reads one row ahead.
struct OverlayRows<'a> {
    rows: OverlayIterator<'a>,
    head: Option<(&'a RowKey, &'a Cell)>,
}

/// The merge of the three layers. If several layers have a key, the uppermost wins.
struct Scan<'a> {
    direction: Direction,
    /// The active and the frozen overlay.
    overlays: [Option<OverlayRows<'a>>; 2],
    base: BaseIterator<'a>,
    base_head: Option<BaseRow<'a>>,
}

impl<'a> Scan<'a> {
    fn new(
        layers: &'a Layers,
        table: Table,
        range: &KeyRange,
        direction: Direction,
    ) -> Result<Scan<'a>, StorageFault> {
        let rows_of = |overlay: &'a Arc<Overlay>| {
            let mut rows = overlay.map(table).range::<_, [u8]>(range.bounds());
            let head = direction.next(&mut rows);
            OverlayRows { rows, head }
        };
        let overlays = [Some(rows_of(&layers.active)), layers.frozen.as_ref().map(rows_of)];
        let mut base = layers.base.table(table).range(range.bounds())?;
        let base_head = direction.next(&mut base).transpose()?;
        Ok(Scan {
            direction,
            overlays,
            base,
            base_head,
        })
    }

    fn step_base(&mut self) -> Result<(), StorageFault> {
        self.base_head = self.direction.next(&mut self.base).transpose()?;
        Ok(())
    }

    /// Returns the next row that is not removed, decoded by `decode`.
    fn next_row<T>(
        &mut self,
        mut decode: impl FnMut(&[u8], &[u8]) -> Result<T, StorageFault>,
    ) -> Result<Option<T>, StorageFault> {
        loop {
            #[cfg(test)]
            visited::count();
            let comes_first = |one: &[u8], other: &[u8]| match self.direction {
                Direction::Up => one < other,
                Direction::Down => one > other,
            };
            let mut first: Option<(&'a RowKey, &'a Cell)> = None;
            for head in self.overlays.iter().flatten().filter_map(|rows| rows.head) {
                if first.is_none_or(|(key, _)| comes_first(head.0, key)) {
                    first = Some(head);
                }
            }
            let is_first =
                |(key, _): &mut BaseRow| first.is_none_or(|(other, _)| comes_first(key.value(), other));
            if let Some((key, value)) = self.base_head.take_if(is_first) {
                self.step_base()?;
                return decode(key.value(), value.value()).map(Some);
            }
            let Some((key, cell)) = first else { return Ok(None) };
            for rows in self.overlays.iter_mut().flatten() {
                if rows.head.is_some_and(|(other, _)| other == key) {
                    rows.head = self.direction.next(&mut rows.rows);
                }
            }
            if self
                .base_head
                .as_ref()
                .is_some_and(|(other, _)| other.value() == &key[..])
            {
                self.step_base()?;
            }
            if let Some(value) = cell {
                return decode(key, value).map(Some);
            }
        }
    }
}

/// Counts the rows that scans of this thread have visited, including removed ones.
#[cfg(test)]
pub(crate) mod visited {
    use std::cell::Cell;

    thread_local! {
        static ROWS: Cell<u64> = const { Cell::new(0) };
    }

    pub(crate) fn count() {
        ROWS.set(ROWS.get() + 1);
    }

    pub(crate) fn rows() -> u64 {
        ROWS.get()
    }
}
