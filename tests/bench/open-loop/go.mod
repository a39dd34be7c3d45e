module quorate.bench/open-loop

go 1.26
