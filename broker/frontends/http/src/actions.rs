//! LEGACY: each action is an operation, so nothing arrives through this pipe any more.

use std::rc::Rc;

use warren_operations::actions::Receiver;

use super::Api;

pub(super) async fn serve(_: Rc<Api>, mut actions_rx: Receiver) {
    while actions_rx.recv().await.is_some() {}
}
