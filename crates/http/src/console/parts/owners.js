// The owners of subscriptions, bindings and schedules.

/** The users among `owners`, as text. One for whom the object cannot act is marked. */
export const ownerNames = (owners = []) =>
  owners
    .filter(({ user }) => user != null)
    .map(({ user, is_active }) => (is_active ? user : `${user} (inactive)`))
    .join(", ");
