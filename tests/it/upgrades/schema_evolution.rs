//! Tests a build that adds a variant and a field, and one that is refused for renaming a field.

use crate::support::{
    addr,
    till::{
        More, Old, PAY, Renamed, Till, assert_not_upgraded, hosts, make_leader, pay,
        start_three_old_nodes, with_one_payment,
    },
};

/// Committing a new variant would stop the old members, and they would ignore a new field.
#[tokio::test(start_paused = true)]
async fn upgraded_leader_rejects_commands_old_members_cannot_decode() {
    let mut cluster = hosts(3);
    let [node1, node2, node3] = start_three_old_nodes(&mut cluster).await;
    node1.shutdown().await;
    let node1 = cluster.start::<Till<More>>(1).await;
    make_leader(&node1).await;
    assert_not_upgraded(node1.handle().write(More::Gift(5)).await, "unknown variant `Gift`");
    assert_not_upgraded(
        node1.handle().write(More::Pay { amount: 100, fee: 30 }).await,
        "`Command::Pay.fee`",
    );
    assert_eq!(pay(&node1, "second", More::Pay { amount: 100, fee: 0 }).await, 200);

    make_leader(&node3).await;
    assert_eq!(pay(&node1, "through the old leader", More::Pay { amount: 0, fee: 0 }).await, 200);
    make_leader(&node1).await;

    // While the last old member is down, only commands that it might not decode are held back.
    node2.shutdown().await;
    let node2 = cluster.start::<Till<More>>(2).await;
    assert_eq!(node3.status().fault, None);
    node3.shutdown().await;
    assert_eq!(pay(&node2, "third", More::Tip).await, 201);
    let delayed = node1.handle().write(More::Gift(5)).await.unwrap_err();
    assert!(delayed.is_definite() && delayed.to_string().contains("node 3 last ran"), "{delayed}");

    let node3 = cluster.start::<Till<More>>(3).await;
    assert_eq!(pay(&node3, "fourth", More::Gift(5)).await, 206);
}

/// A renamed field with a default would silently decode every stored value as 0.
#[tokio::test(start_paused = true)]
async fn renamed_field_prevents_startup_and_joining() {
    let mut cluster = with_one_payment().await;
    let error = cluster.try_start::<Till<Renamed>>(1).await.unwrap_err().to_string();
    assert!(error.contains("a command in the log has the field `Command::Pay.amount`"), "{error}");
    let error = cluster.try_start::<Till<Renamed>>(1).await.unwrap_err().to_string();
    assert!(
        error.contains("renamed to `cents`"),
        "the first failed start must change nothing: {error}"
    );

    let old = cluster.start::<Till<Old>>(1).await;
    assert_eq!(pay(&old, "second", PAY).await, 200);
    let _new = cluster.start::<Till<Renamed>>(2).await;
    let error = old.add(2, addr(2)).await.unwrap_err().to_string();
    assert!(error.contains("`Command::Pay.amount`"), "{error}");
}
