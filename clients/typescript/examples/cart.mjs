// A shopping cart that stays writable in a network partition. Usage: node cart.mjs USER [ITEM]
import { connect } from "quorate";

const [user, item] = process.argv.slice(2);
const key = `cart/${user}`;
const level = "linearizable@500ms > eventual:one";

// After a partition, a cart can have several values. Their union loses no item.
function union(values, ...added) {
  const items = values.flatMap((value) => JSON.parse(new TextDecoder().decode(value)));
  return [...new Set([...items, ...added])].sort();
}

const client = connect();
if (item) await client.readModifyWrite(key, (values) => JSON.stringify(union(values, item)), { level });
console.log(union((await client.get(key, { level })).values).join(","));
await client.close();
