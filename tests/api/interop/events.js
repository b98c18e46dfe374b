// Prints the name of each new allocation, with the EventSource of the web standard: node events.js URL

import { EventSource } from "eventsource";

new EventSource(process.argv[2]).addEventListener("allocated", ({ data }) => {
  console.log(JSON.parse(data).allocation.name);
});

// The timer with which the library waits to reconnect does not keep Node.js running, so this one does.
setInterval(() => {}, 60_000);
