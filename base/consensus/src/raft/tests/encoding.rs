//! The encoding of the replicated state at each level.

use crate::machine::Machine;
use crate::raft::{decode_machine, encode_machine};
use cluster::config::{
    Access, Applied, Drains, Level, Move, PoolCommand, Revisions, Tenancy, TenancyStanding, Term,
};
use cluster::{Command, Config, DiskId, Epoch, FsId, MirrorId, NodeId};

const FS: FsId = FsId(1);

/// A cluster with a pooled file system.
fn at_level(level: Level) -> Config {
    let mut config = cluster::testing::decoders::config();
    config.level = Level::default();
    config.raise_to(level);

    let create = PoolCommand::Create {
        name: "a".into(),
        uuid: [2; 16],
        copies: 2,
        limit: None,
    };
    assert!(!matches!(
        config.apply(&Command::Pool(create)),
        Applied::Refused(_)
    ));
    config
}

#[test]
fn states_open_with_and_without_drains() {
    let machine = Machine::new(at_level(Level::old(1)));
    // Programs that know only the pool write these bytes.
    let body =
        postcard::to_vec(&(&machine, &machine.config.pool, &machine.config.returns)).unwrap();
    let earlier = [&[3], &1u64.to_le_bytes()[..], &body].concat();
    assert_eq!(decode_machine(&earlier).ok().as_ref(), Some(&machine));
    assert_eq!(encode_machine(&machine), Some(earlier));

    let mut machine = Machine::new(at_level(Level::old(2)));
    for drains in [
        Drains::default(),
        Drains {
            nodes: [NodeId(2)].into(),
            disks: [DiskId(3)].into(),
        },
    ] {
        machine.config.drains = drains;
        let bytes = encode_machine(&machine).unwrap();
        assert_eq!(bytes[1], 3, "earlier programs must refuse the state");
        assert_eq!(decode_machine(&bytes).ok().as_ref(), Some(&machine));
    }
}

/// A program of each level wrote these bytes after the configuration.
#[test]
fn each_level_keeps_its_encoding() {
    let pool = [1, 1, 1, 7, 1, 1, 2, 5];
    let golden: [&[u8]; 16] = [
        &[],
        &pool,
        &[1, 2, 1, 3],
        &[1, 4, 6, 0],
        &[
            4, 3, 1, 7, 1, 2, 1, 1, b'r', 1, b'a', 2, 4, 1, 1, 1, b'r', 3, 4, 1, 4, 3, 2,
        ],
        &[
            5, 5, 1, 7, 1, 2, 1, 1, b'r', 1, b'a', 2, 4, 1, 1, 1, b'r', 3, 4, 1, 4, 3, 2, 4, 4, 9,
            1, 3, 8, 5, 3, 1, 1, 6,
        ],
        &[
            6, 5, 1, 7, 1, 2, 1, 1, b'r', 1, b'a', 2, 4, 1, 1, 1, b'r', 3, 4, 1, 4, 3, 2, 4, 4, 9,
            1, 3, 8, 5, 3, 1, 1, 6,
        ],
        &[
            7, 5, 1, 7, 1, 2, 1, 1, b'r', 1, b'a', 2, 4, 1, 1, 1, b'r', 3, 4, 1, 4, 3, 2, 4, 4, 9,
            1, 3, 8, 5, 3, 1, 1, 6,
        ],
        &[
            8, 6, 1, 7, 1, 2, 1, 1, b'r', 1, b'a', 2, 4, 1, 1, 1, b'r', 3, 4, 1, 4, 3, 2, 4, 4, 9,
            1, 3, 8, 5, 3, 1, 1, 6, 6, 1, 0,
        ],
        &[
            9, 7, 1, 7, 1, 2, 1, 1, b'r', 1, b'a', 2, 4, 1, 1, 1, b'r', 3, 4, 1, 4, 3, 2, 4, 4, 9,
            1, 3, 8, 5, 3, 1, 1, 6, 6, 1, 0, 8, 1, 0,
        ],
        &[
            10, 7, 1, 7, 1, 2, 1, 1, b'r', 1, b'a', 2, 4, 1, 1, 1, b'r', 3, 4, 1, 4, 3, 2, 4, 4, 9,
            1, 3, 8, 5, 3, 1, 1, 6, 6, 1, 0, 8, 1, 0,
        ],
        &[
            11, 8, 1, 7, 1, 2, 1, 1, b'r', 1, b'a', 2, 4, 1, 1, 1, b'r', 3, 4, 1, 4, 3, 2, 4, 4, 9,
            1, 3, 8, 5, 3, 1, 1, 6, 6, 12, 1, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 8, 7, 1, 1, 0, 0, 0,
            0, 0, 9, 13, 1, 1, 1, 5, 1, 2, 7, 1, b'u', 1, 0, 9, 0,
        ],
        &[
            12, 9, 1, 7, 1, 2, 1, 1, b'r', 1, b'a', 2, 4, 1, 1, 1, b'r', 3, 4, 1, 4, 3, 2, 4, 4, 9,
            1, 3, 8, 5, 3, 1, 1, 6, 6, 12, 1, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 8, 7, 1, 1, 0, 0, 0,
            0, 0, 9, 13, 1, 1, 1, 5, 1, 2, 7, 1, b'u', 1, 0, 9, 0, 10, 5, 0, 0, 0, 0, 0,
        ],
        &[
            13, 10, 1, 7, 1, 2, 1, 1, b'r', 1, b'a', 2, 4, 1, 1, 1, b'r', 3, 4, 1, 4, 3, 2, 4, 4,
            9, 1, 3, 8, 5, 3, 1, 1, 6, 6, 12, 1, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 8, 7, 1, 1, 0, 0,
            0, 0, 0, 9, 13, 1, 1, 1, 5, 1, 2, 7, 1, b'u', 1, 0, 9, 0, 10, 5, 0, 0, 0, 0, 0, 19, 4,
            1, 1, 6, 0,
        ],
        &[
            14, 11, 1, 7, 1, 2, 1, 1, b'r', 1, b'a', 2, 4, 1, 1, 1, b'r', 3, 4, 1, 4, 3, 2, 4, 4,
            9, 1, 3, 8, 5, 3, 1, 1, 6, 6, 12, 1, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 8, 7, 1, 1, 0, 0,
            0, 0, 0, 9, 13, 1, 1, 1, 5, 1, 2, 7, 1, b'u', 1, 0, 9, 0, 10, 5, 0, 0, 0, 0, 0, 19, 4,
            1, 1, 6, 0, 26, 2, 1, 4,
        ],
        &[
            15, 11, 1, 7, 1, 2, 1, 1, b'r', 1, b'a', 2, 4, 1, 1, 1, b'r', 3, 4, 1, 4, 3, 2, 4, 4,
            9, 1, 3, 8, 5, 3, 1, 1, 6, 6, 12, 1, 1, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 8, 7, 1, 1, 0, 0,
            0, 0, 0, 9, 13, 1, 1, 1, 5, 1, 2, 7, 1, b'u', 1, 0, 9, 0, 10, 5, 0, 0, 0, 0, 0, 19, 4,
            1, 1, 6, 0, 26, 2, 1, 4,
        ],
    ];

    let mut config = Config::default();
    for (level, _) in golden.iter().enumerate() {
        match level {
            1 => {
                (config.pool.limits, config.pool.is_stopped, config.returns) =
                    ([(FS, Some(7))].into(), true, [(NodeId(2), Epoch(5))].into())
            }
            2 => {
                (config.drains.nodes, config.drains.disks) =
                    ([NodeId(2)].into(), [DiskId(3)].into())
            }
            3 => config.safeguards.suspect = [(MirrorId(4), Epoch(6))].into(),
            4 => {
                config.placement.labels = [(NodeId(2), [("r".into(), "a".into())].into())].into();
                config.placement.spreads = [(FS, "r".into())].into();
                config.placement.moves = [(
                    MirrorId(4),
                    Move {
                        from: DiskId(3),
                        to: DiskId(2),
                    },
                )]
                .into();
            }
            5 => {
                config.revisions = Revisions {
                    count: 9,
                    cleared: [(DiskId(3), 8)].into(),
                };
                config.pool.reserves = [(FS, 6)].into();
            }
            11 => {
                let access = Access::Exclusive;
                let standing = TenancyStanding::Held;
                let term = Term {
                    boot: 9,
                    process: None,
                };
                let tenancy = Tenancy {
                    node: NodeId(2),
                    dir: 7,
                    user: "u".into(),
                    access,
                    standing,
                    term,
                };

                config
                    .snapshots
                    .entry(FS)
                    .or_default()
                    .tenancies
                    .grant(5, tenancy);
            }
            13 => config.reverts.entry(FS).or_default().epoch = Epoch(6),
            14 => config.unchecked_mirrors = [MirrorId(4)].into(),
            _ => {}
        }

        let tagged = if level >= 4 {
            &golden[level..=level]
        } else {
            &[]
        };
        assert_eq!(
            config.append_sections(Vec::new()).unwrap(),
            [&golden[..=level.min(3)], tagged].concat().concat()
        );

        let machine = Machine::new(config.clone());
        let bytes = encode_machine(&machine).unwrap();
        assert_eq!(
            (bytes[1], decode_machine(&bytes).ok()),
            ((1 << level.min(4)) - 1, Some(machine))
        );
        config.level = config.level.next();
    }

    assert!(
        decode_machine(&encode_machine(&Machine::new(config)).unwrap()).is_err(),
        "this program does not know the next level"
    );
}
