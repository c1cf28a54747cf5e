//! Tests that every corrupt block is detected, and that no power cut looks like corruption.

use std::{assert_matches, io, ops::Range};

use super::{
    crash_disk::{CrashDisk, Image},
    *,
};
use crate::error::{ErrorCode, panic::catch_panic};

const TABLES: &str = "tables";
const SUMS: &str = "tables.sums";
const BLOCK: usize = 4_096;

/// The checkpoint whose rows make the file grow.
const LARGE: u64 = 4;

/// Returns the rows of the checkpoint at `index`. Some of them span several blocks.
fn rows(index: u64) -> impl Iterator<Item = (u64, String)> {
    (0..40).map(move |id| {
        let repeats = match (index, id) {
            (LARGE, _) => 20_000,
            (_, 9) => 9_000,
            _ => 400,
        };
        (id, index.to_string().repeat(repeats))
    })
}

fn seeds() -> impl Iterator<Item = u64> {
    let count = if std::env::var("SIXBELLS_LONG").is_ok_and(|value| value == "1") { 40 } else { 1 };
    (0..count).inspect(|seed| println!("seed {seed}"))
}

/// An open directory. The shop's `count` is the index of its checkpoint, or 0 without one.
struct OpenShop {
    shop: Shop,
    checkpointer: Arc<Checkpointer>,
    _disk: Arc<dyn Disk>,
}

impl OpenShop {
    fn open(disk: &CrashDisk) -> io::Result<Self> {
        let disk: Arc<dyn Disk> = Arc::new(disk.clone());
        let (checkpointer, checkpoint) = Checkpointer::from_disk(&disk)?;
        let shop = match checkpoint {
            None => Shop::default(),
            Some(checkpoint) => checkpointer.load_state(&checkpoint, |input| {
                payload::read_state(Encoding::MessagePack, input)
            })?,
        };
        Ok(Self { shop, checkpointer: Arc::new(checkpointer), _disk: disk })
    }

    fn save(&mut self, index: u64) {
        self.shop.orders.extend(rows(index));
        self.shop.count = index;
        save(&self.checkpointer, index, &self.shop);
    }

    fn install_snapshot(&mut self, index: u64) {
        let mut snapshot = Vec::new();
        let sent = Shop { orders: rows(index).collect(), count: index, ..Shop::default() };
        sent.save(&mut snapshot).unwrap();

        let read = || payload::read_state::<Shop>(Encoding::MessagePack, &mut &snapshot[..]);
        let (shop, store) = self.checkpointer.import(read).unwrap();
        let store = store.unwrap();
        let (clone, frozen) = self.checkpointer.freeze(|| shop.clone());
        self.checkpointer.finish_import(&store, &frozen, &header(index), clone).unwrap();
        assert!(self.checkpointer.install(store, header(index).meta.last, true).unwrap());
        self.shop = shop;
    }

    fn has_right_rows(&self) -> bool {
        let Shop { orders, count, .. } = &self.shop;
        orders.len() == rows(*count).count()
            && orders.iter().eq(rows(*count))
            && rows(*count).all(|(id, row)| orders.get(&id) == Some(row))
    }
}

/// Restarts, checks every row and writes a checkpoint. Returns the index that was loaded.
fn restart(disk: &CrashDisk) -> Result<u64, ErrorCode> {
    let mut opened = OpenShop::open(disk).map_err(|error| ErrorCode::from_io(&error))?;
    let index = opened.shop.count;
    if index == 0 {
        return Ok(0);
    }

    let checkpointer = opened.checkpointer.clone();
    let fatal_code = |_panic| checkpointer.fatal_error().unwrap().code;
    assert!(catch_panic(|| opened.has_right_rows()).map_err(fatal_code)?, "wrong rows");
    catch_panic(|| opened.save(9)).map_err(fatal_code)?;
    Ok(index)
}

fn load(image: Image) -> Result<u64, ErrorCode> {
    restart(&CrashDisk::from_image(image))
}

/// Returns the directory after each of the first `N` checkpoints.
fn checkpoints<const N: usize>() -> [Image; N] {
    let disk = CrashDisk::default();
    let mut opened = OpenShop::open(&disk).unwrap();
    std::array::from_fn(|nth| {
        opened.save(nth as u64 + 1);
        disk.image()
    })
}

/// Returns the byte ranges of the blocks that were written between two images, without the header.
fn written_blocks(old: &Image, new: &Image) -> Vec<Range<usize>> {
    let blocks = (BLOCK..new[TABLES].len()).step_by(BLOCK).map(|start| start..start + BLOCK);
    blocks.filter(|block| contents(old, block) != contents(new, block)).collect()
}

/// Returns a block of the table file, or zeros if the file has not grown that far.
fn contents<'a>(image: &'a Image, block: &Range<usize>) -> &'a [u8] {
    image[TABLES].get(block.clone()).unwrap_or(&[0; BLOCK])
}

fn with_lost_write(old: &Image, new: &Image, block: Range<usize>) -> Image {
    let mut image = new.clone();
    image.get_mut(TABLES).unwrap()[block.clone()].copy_from_slice(contents(old, &block));
    image
}

fn without_sums(mut image: Image) -> Image {
    image.remove(SUMS);
    image
}

/// Asserts that each image loads at an `allowed` index, and the last one to the last index.
fn assert_loads(images: Vec<Image>, allowed: &[u64]) {
    let indexes: Vec<_> = images.into_iter().map(|image| load(image).unwrap()).collect();
    assert!(indexes.iter().all(|index| allowed.contains(index)), "{indexes:?}");
    assert_eq!(indexes.last(), allowed.last());
}

#[test]
fn flipped_bit_is_detected_in_every_live_block() {
    let [_, old, new] = checkpoints();
    for seed in seeds() {
        let mut random = Lcg(seed);
        for block in written_blocks(&old, &new) {
            let offset = block.start + usize::try_from(random.below(100)).unwrap();
            let mut image = new.clone();
            image.get_mut(TABLES).unwrap()[offset] ^= 1 << random.below(8);

            for result in [load(image.clone()), load(without_sums(image))] {
                assert_matches!(result, Ok(3) | Err(ErrorCode::Damaged), "{offset}: {result:?}");
            }
        }
    }
}

#[test]
fn lost_write_is_detected_in_every_live_block() {
    let [_, old, new] = checkpoints();
    let mut detected = 0;
    for block in written_blocks(&old, &new) {
        let image = with_lost_write(&old, &new, block.clone());
        for result in [load(image.clone()), load(without_sums(image))] {
            assert_matches!(result, Ok(3) | Err(ErrorCode::Damaged), "{block:?}: {result:?}");
            detected += usize::from(result.is_err());
        }
    }
    assert!(detected > 0);
}

/// Returns the written blocks that contain `text`.
fn written_blocks_with(old: &Image, new: &Image, text: &[u8]) -> Vec<Range<usize>> {
    let mut blocks = written_blocks(old, new);
    blocks
        .retain(|block| new[TABLES][block.clone()].windows(text.len()).any(|found| found == text));
    blocks
}

/// No row checksum covers a table's root pointer or its length.
#[test]
fn flipped_bit_in_the_list_of_tables_is_detected() {
    let [_, old, new] = checkpoints();
    let list = written_blocks_with(&old, &new, b"0state").remove(0);
    for offset in list.take(70).step_by(5) {
        let mut image = new.clone();
        image.get_mut(TABLES).unwrap()[offset] ^= 1;
        assert_eq!(load(image), Err(ErrorCode::Damaged), "{offset}");
    }
}

/// The previous version of a page has the same keys, and valid row checksums.
#[test]
fn stale_page_is_detected() {
    let [first, second, mut third] = checkpoints();
    let keys = [38_u64.to_be_bytes(), 39_u64.to_be_bytes()].concat();
    let stale = written_blocks_with(&first, &second, &keys).remove(0);
    let current = written_blocks_with(&second, &third, &keys).remove(0);

    third.get_mut(TABLES).unwrap()[current].copy_from_slice(&second[TABLES][stale]);
    assert_eq!(load(third), Err(ErrorCode::Damaged));
}

/// The pages of an older checkpoint may have been reused, and then have valid checksums.
#[test]
fn lost_header_write_yields_a_whole_checkpoint_or_an_error() {
    let [first, second, third] = checkpoints();
    let disk = CrashDisk::from_image(with_lost_write(&second, &third, 0..BLOCK));
    assert_eq!(restart(&disk), Ok(2));
    assert!(disk.bytes_read() >= third[TABLES].len(), "the whole file is verified");

    assert_eq!(load(with_lost_write(&first, &third, 0..BLOCK)), Err(ErrorCode::Damaged));
}

/// An earlier build writes to the table file, and leaves the sums as they were.
#[test]
fn sums_are_rebuilt_after_a_downgrade() {
    let [old, _, mut new] = checkpoints();
    new.insert(SUMS.into(), old[SUMS].clone());
    assert_eq!(load(new), Ok(3));
}

#[test]
fn corrupt_sums_cost_at_most_a_restart() {
    let [intact] = checkpoints();
    let mut stops = 0;
    for offset in (0..intact[SUMS].len()).step_by(4).filter(|offset| intact[SUMS][*offset] != 0) {
        let mut image = intact.clone();
        image.get_mut(SUMS).unwrap()[offset] ^= 1;
        assert!(OpenShop::open(&CrashDisk::from_image(image.clone())).is_ok(), "{offset}");

        let disk = CrashDisk::from_image(image);
        if restart(&disk) != Ok(1) {
            stops += 1;
            assert_eq!(restart(&disk), Ok(1), "{offset}");
        }
    }
    assert!(stops > 0);
}

#[test]
fn only_a_rebuild_reads_the_whole_file() {
    let [.., killed] = checkpoints::<4>();
    let file_bytes = killed[TABLES].len();

    let disk = CrashDisk::from_image(without_sums(killed.clone()));
    let opened = OpenShop::open(&disk).unwrap();
    assert!(disk.bytes_read() >= file_bytes);
    let killed_after_rebuild = disk.image();
    drop(opened);

    for image in [killed, killed_after_rebuild, disk.image()] {
        let disk = CrashDisk::from_image(image);
        let _opened = OpenShop::open(&disk).unwrap();
        assert!(disk.bytes_read() < file_bytes / 10, "{} of {file_bytes}", disk.bytes_read());
    }
}

#[test]
#[ignore = "slow: run by .ci/run"]
fn power_cut_while_checkpointing_or_resizing_is_not_corruption() {
    for seed in seeds() {
        let disk = CrashDisk::default();
        let mut opened = OpenShop::open(&disk).unwrap();
        let mut lengths = Vec::new();
        for index in 1..=7 {
            let images = disk.power_cuts(8 * seed + index, || opened.save(index));
            assert_loads(images, &[index - 1, index]);
            lengths.push(disk.image()[TABLES].len());
        }
        assert_loads(disk.power_cuts(8 * seed, || drop(opened)), &[7]);
        lengths.push(disk.image()[TABLES].len());

        assert!(
            lengths.array_windows().any(|[before, after]| before < after),
            "it grew: {lengths:?}"
        );
        assert!(!lengths.is_sorted(), "it shrank: {lengths:?}");
    }
}

#[test]
fn power_cut_while_installing_a_snapshot_is_not_corruption() {
    let [image] = checkpoints();
    for seed in seeds() {
        let disk = CrashDisk::from_image(image.clone());
        let mut opened = OpenShop::open(&disk).unwrap();

        // Between the renames there is no table file, and a node loads the snapshot again.
        assert_loads(disk.power_cuts(seed, || opened.install_snapshot(2)), &[0, 1, 2]);
        assert_eq!(disk.names().unwrap(), [TABLES, SUMS]);

        opened.checkpointer.discard().unwrap();
        assert!(disk.names().unwrap().is_empty());
    }
}

#[test]
fn power_cut_while_rebuilding_is_not_corruption() {
    let [old, _, mut stale] = checkpoints();
    stale.insert(SUMS.into(), old[SUMS].clone());
    for seed in seeds() {
        for image in [stale.clone(), without_sums(stale.clone())] {
            let disk = CrashDisk::from_image(image);
            assert_loads(disk.power_cuts(seed, || drop(OpenShop::open(&disk).unwrap())), &[3]);
        }
    }
}

/// A stamp before the integrity check would make the next start trust the corrupt block.
#[test]
fn interrupted_rebuild_does_not_accept_corruption() {
    let [_, old, new] = checkpoints();
    for block in written_blocks(&old, &new) {
        let image = without_sums(with_lost_write(&old, &new, block));
        let disk = CrashDisk::from_image(image.clone());
        let expected = load(image);
        for image in disk.power_cuts(0, || drop(OpenShop::open(&disk))) {
            assert_eq!(load(image), expected);
        }
    }
}
