/* Converts between times in UTC and milliseconds since 1970. */
#include "native.h"

#include <datetime.h>

static const int64_t DAY_MS = 86400000;
static const int64_t DAYS_BEFORE_1970 = 719162;
static const int64_t DAYS_IN_400_YEARS = 146097;

Status import_times(void) {
    PyDateTime_IMPORT;
    return PyDateTimeAPI ? DONE : FAILED;
}

/* Return the days from 1970 to the start of a year. */
static int64_t days_before_year(int64_t year) {
    int64_t past = year - 1;
    return past * 365 + past / 4 - past / 100 + past / 400 - DAYS_BEFORE_1970;
}

static int days_before_month(int year, int month) {
    static const int days[] = {0, 31, 59, 90, 120, 151, 181, 212, 243, 273, 304, 334};
    bool is_leap = year % 4 == 0 && (year % 100 != 0 || year % 400 == 0);
    return days[month - 1] + (is_leap && month > 2);
}

/* Anything but a `datetime` in UTC with whole milliseconds is UNUSUAL. */
Status millis_of(PyObject *value, int64_t *millis) {
    if (!PyDateTime_CheckExact(value) || PyDateTime_DATE_GET_TZINFO(value) != PyDateTime_TimeZone_UTC)
        return UNUSUAL;
    int micros = PyDateTime_DATE_GET_MICROSECOND(value);
    if (micros % 1000 != 0 || PyDateTime_DATE_GET_FOLD(value))
        return UNUSUAL;
    int year = PyDateTime_GET_YEAR(value);
    int64_t days = days_before_year(year) + days_before_month(year, PyDateTime_GET_MONTH(value));
    days += PyDateTime_GET_DAY(value) - 1;
    int64_t hours = days * 24 + PyDateTime_DATE_GET_HOUR(value);
    int64_t minutes = hours * 60 + PyDateTime_DATE_GET_MINUTE(value);
    int64_t seconds = minutes * 60 + PyDateTime_DATE_GET_SECOND(value);
    *millis = seconds * 1000 + micros / 1000;
    return DONE;
}

PyObject *time_of(int64_t millis) {
    if (millis < days_before_year(1) * DAY_MS || millis >= days_before_year(10000) * DAY_MS) {
        decline();
        return NULL;
    }
    int64_t days = millis / DAY_MS - (millis % DAY_MS < 0);
    int rest = (int)(millis - days * DAY_MS);
    int year = (int)((days + DAYS_BEFORE_1970) * 400 / DAYS_IN_400_YEARS) + 2; /* Never too early. */
    while (days_before_year(year) > days)
        year--;
    int day_of_year = (int)(days - days_before_year(year));
    int month = 12;
    while (days_before_month(year, month) > day_of_year)
        month--;
    int day = day_of_year - days_before_month(year, month) + 1;
    return PyDateTimeAPI->DateTime_FromDateAndTime(
        year, month, day, rest / 3600000, rest / 60000 % 60, rest / 1000 % 60, rest % 1000 * 1000,
        PyDateTime_TimeZone_UTC, PyDateTimeAPI->DateTimeType);
}
