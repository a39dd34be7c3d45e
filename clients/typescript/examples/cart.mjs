// A shopping cart that stays writable in a network partition. Usage: node cart.mjs USER [ITEM]
import { connect } from "quorate";

const level = "linearizable@500ms > eventual:one";

// After a partition, a cart can have several values. Their union loses no item.
function union(values, ...added) {
  const items = values.flatMap((value) => JSON.parse(new TextDecoder().decode(value)));
  return [...new Set([...items, ...added])].sort();
}

async function add(client, user, item) {
  let items;
  const merge = (values) => JSON.stringify((items = union(values, item)));
  await client.readModifyWrite(`cart/${user}`, merge, { level });
  return items;
}

async function read(client, user) {
  return union((await client.get(`cart/${user}`, { level })).values);
}

const [user, item] = process.argv.slice(2);
const client = connect();
console.log((await (item ? add(client, user, item) : read(client, user))).join(","));
await client.close();
