use super::*;

#[tokio::test]
async fn no_task_starts_while_an_earlier_one_hangs() {
    let mut disk = DiskTask::new(Duration::from_millis(1));
    let (recover, recovered) = tokio::sync::oneshot::channel::<u8>();
    assert_eq!(disk.run(|| tokio::spawn(async { recovered.await.unwrap() })).await, None);
    assert_eq!(disk.run(|| unreachable!("the first task has not returned")).await, None);
    recover.send(1).unwrap();
    while !disk.overdue.as_ref().unwrap().is_finished() {
        tokio::task::yield_now().await;
    }
    disk.timeout = Duration::from_secs(600);
    assert_eq!(disk.run(|| tokio::spawn(async { 2 })).await, Some(2));
}
