package quorate

import (
	"fmt"
	"math"
	"regexp"
	"slices"
	"strconv"
	"strings"
	"time"

	pb "quorate/internal/proto"
)

const rungsMax = 8

var simpleLevels = map[string]pb.Level{
	"linearizable": pb.Level_LEVEL_LINEARIZABLE,
	"session":      pb.Level_LEVEL_SESSION,
	"stale":        pb.Level_LEVEL_STALE,
}

var namedCopies = map[string]pb.Copies{
	"one":          pb.Copies_COPIES_ONE,
	"quorum":       pb.Copies_COPIES_QUORUM,
	"local":        pb.Copies_COPIES_LOCAL,
	"local_quorum": pb.Copies_COPIES_LOCAL_QUORUM,
	"all":          pb.Copies_COPIES_ALL,
}

// parseLadder parses a list of fallback levels, such as `linearizable@200ms > bounded:5s > eventual:one`.
func parseLadder(text string) ([]*pb.Rung, error) {
	parts := strings.Split(text, ">")
	if len(parts) > rungsMax {
		return nil, invalid("level", "%d levels in a ladder; allowed: 1 to %d", len(parts), rungsMax)
	}
	rungs := make([]*pb.Rung, len(parts))
	for i, part := range parts {
		level, budget, hasBudget := strings.Cut(strings.TrimSpace(part), "@")
		rung, err := parseLevel(level)
		if err != nil {
			return nil, err
		}
		if hasBudget {
			if rung.BudgetMs, err = parseMillis(budget); err != nil {
				return nil, err
			}
		}
		rungs[i] = rung
	}
	return rungs, nil
}

func parseLevel(text string) (*pb.Rung, error) {
	if level, ok := simpleLevels[text]; ok {
		return &pb.Rung{Level: level}, nil
	}
	name, parameter, _ := strings.Cut(text, ":")
	if name == "bounded" && parameter != "" {
		millis, err := parseMillis(parameter)
		return &pb.Rung{Level: pb.Level_LEVEL_BOUNDED, StalenessMaxMs: millis}, err
	}
	parts := strings.Split(parameter, ",")
	rung := &pb.Rung{Level: pb.Level_LEVEL_EVENTUAL, Copies: namedCopies[parts[0]]}
	isKnown := name == "eventual"
	if rung.Copies == pb.Copies_COPIES_UNSPECIFIED {
		count, err := strconv.ParseUint(parts[0], 10, 8)
		isKnown = isKnown && err == nil && count > 0
		rung.Copies, rung.CopiesCount = pb.Copies_COPIES_COUNT, uint32(count)
	}
	for i, suffix := range parts[1:] {
		isKnown = isKnown && (suffix == "strict" || suffix == "memory") && !slices.Contains(parts[1:i+1], suffix)
		rung.Strict = rung.Strict || suffix == "strict"
		if suffix == "memory" {
			rung.Ack = pb.Ack_ACK_MEMORY
		}
	}
	if !isKnown {
		return nil, invalid("level", "`%s` is not a level; allowed: linearizable, bounded:DURATION, session, stale, "+
			"eventual:R with R one of one, quorum, local, local_quorum, all or 1 to 255; an eventual level "+
			"may be followed by ,strict and, for writes, by ,memory", text)
	}
	return rung, nil
}

// levelText formats a level in the syntax of requests. It returns "" for an unrecognized level.
func levelText(rung *pb.Rung) string {
	switch rung.GetLevel() {
	case pb.Level_LEVEL_BOUNDED:
		return "bounded:" + durationText(rung.StalenessMaxMs)
	case pb.Level_LEVEL_EVENTUAL:
		text := "eventual:" + strconv.FormatUint(uint64(rung.CopiesCount), 10)
		for name, copies := range namedCopies {
			if copies == rung.Copies {
				text = "eventual:" + name
			}
		}
		if rung.Strict {
			text += ",strict"
		}
		if rung.Ack == pb.Ack_ACK_MEMORY {
			text += ",memory"
		}
		return text
	}
	for name, level := range simpleLevels {
		if level == rung.GetLevel() {
			return name
		}
	}
	return ""
}

var (
	durationPattern = regexp.MustCompile(`^([0-9]{1,18})(ns|us|ms|s|m|h|d)$`)
	durationUnits   = map[string]time.Duration{
		"ns": time.Nanosecond, "us": time.Microsecond, "ms": time.Millisecond,
		"s": time.Second, "m": time.Minute, "h": time.Hour, "d": 24 * time.Hour,
	}
)

// parseDuration parses the CLI's duration syntax: an integer and a unit.
func parseDuration(text, field string) (time.Duration, error) {
	match := durationPattern.FindStringSubmatch(text)
	if match == nil {
		return 0, invalid(field, "`%s` is not a duration; allowed: a whole number and ns, us, ms, s, m, h or d, "+
			"as in 200ms", text)
	}
	count, _ := strconv.ParseInt(match[1], 10, 64) // The pattern limits the digits, so this cannot overflow.
	unit := durationUnits[match[2]]
	if count > math.MaxInt64/int64(unit) {
		return 0, invalid(field, "`%s` is too long", text)
	}
	return time.Duration(count) * unit, nil
}

func parseMillis(text string) (uint32, error) {
	duration, err := parseDuration(text, "level")
	if err != nil {
		return 0, err
	}
	if millis := duration.Milliseconds(); millis > 0 && millis <= math.MaxUint32 {
		return uint32(millis), nil
	}
	return 0, invalid("level", "`%s`; allowed: 1ms to 49d", text)
}

func durationText(millis uint32) string {
	for _, unit := range []string{"d", "h", "m", "s"} {
		if length := uint32(durationUnits[unit].Milliseconds()); millis%length == 0 {
			return fmt.Sprintf("%d%s", millis/length, unit)
		}
	}
	return fmt.Sprintf("%dms", millis)
}
