//! Replays the inputs saved in `tests/fuzz/corpus`, including those that the fuzzer has reported.

use std::{fs, path::Path};

use sixbells::fuzz::{DECODERS, unpacked};

#[test]
fn decoders_accept_seeds_and_survive_saved_corpus() {
    let corpora = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/fuzz/corpus");
    for decoder in DECODERS {
        let seeds = decoder.inputs();
        assert!(!seeds.is_empty(), "{} has no seeds", decoder.name);
        for seed in seeds {
            assert!((decoder.read)(&seed), "{} rejects {seed:02x?}", decoder.name);
        }
        let corpus = fs::read_to_string(corpora.join(format!("{}.txt", decoder.name))).unwrap();
        for input in unpacked(&corpus) {
            println!("{}: {input:02x?}", decoder.name);
            (decoder.read)(&input);
        }
    }
}
