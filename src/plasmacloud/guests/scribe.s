# A boot sector that appends one sector to each of its first two disks, about twice a second.
#
# After each write it reads the sector back and prints a report in hexadecimal on the first serial port. It also prints
# a report before its first write. `scribe.py` describes both formats. The ACPI power button makes it print `!` and
# switch off.
#
# Assemble:  as --32 -o scribe.o scribe.s && ld -m elf_i386 -Ttext 0x7C00 --oformat binary -o scribe.bin scribe.o

        .intel_syntax noprefix
        .code16

        .set LOG_SECTORS, 4096
        .set TICKS_PER_WRITE, 9
        .set READ_SECTORS, 8            # Reads exceed an Ethernet frame, so an MTU black hole stalls this guest too.

        # The fields of a report. DI points to the report of the current disk. The first three are also the record.
        .set boot, 0
        .set length, 4
        .set drive, 6
        .set last_writer, 8
        .set first_length, 12
        .set previous_writer, 14
        .set REPORT_BYTES, 18

        .set REPORTS, 0x8000
        .set reports_end, 0x8100
        .set RECORD, 0x8200
        .set READ_BUFFER, 0x8400
        .set STACK, 0x7000
        .set BIOS_DISK_COUNT, 0x0475
        .set COM1, 0x03F8
        .set PM1_STATUS, 0x0600
        .set PM1_ENABLE, 0x0602
        .set PM1_CONTROL, 0x0604
        .set POWER_BUTTON, 0x0100
        .set SLEEP_S5, 0x2000

        .globl _start
_start:
        ljmp    0, offset begin
begin:
        xor     eax, eax
        push    0xE000                  # Make the emulator discard its translations of the BIOS, as in ticker.s.
        pop     ds
        mov     bx, 0x8000
0:      or      [bx], eax
        add     bx, 4
        jnz     0b

        mov     ds, ax
        mov     es, ax
        mov     ss, ax
        mov     sp, STACK
        cld
        mov     di, REPORTS
        mov     cx, READ_BUFFER - REPORTS
        rep stosb
        mov     dx, PM1_ENABLE
        mov     ax, POWER_BUTTON
        out     dx, ax

        rdtsc                           # The cycle counter gives this boot its ID, which is never 0.
        or      al, 1
        mov     di, REPORTS
        mov     [di + boot], eax
        mov     [di + REPORT_BYTES + boot], eax
        inc     byte ptr [di + REPORT_BYTES + drive]
        call    open_log
        cmp     byte ptr [BIOS_DISK_COUNT], 2
        jb      1f
        call    open_log
1:      mov     [reports_end], di

append_to_all:
        mov     di, REPORTS
2:      cmp     word ptr [di + length], LOG_SECTORS - 1
        je      3f
        inc     word ptr [di + length]
        mov     eax, [di + boot]
        mov     [RECORD], eax
        mov     eax, [di + length]
        mov     [RECORD + 4], eax
        mov     cx, ax
        mov     ax, 0x4300
        mov     bx, RECORD
        call    transfer
        call    read_writer
        mov     [di + last_writer], eax
        call    report
        cmp     di, [reports_end]
        jb      2b
3:      mov     cx, TICKS_PER_WRITE
4:      call    sleep
        loop    4b
        jmp     append_to_all

# Find the end of the log by bisection, and report it.
open_log:
        mov     bp, LOG_SECTORS / 2
5:      mov     cx, [di + length]
        add     cx, bp
        call    read_writer
        test    eax, eax
        jz      6f
        mov     [di + length], cx
        mov     [di + first_length], cx
        mov     [di + last_writer], eax
        mov     [di + previous_writer], eax
6:      shr     bp, 1
        jnz     5b

# Print the report at DI, and advance DI to the next one.
report:
        mov     al, '='
        call    put
        mov     cx, REPORT_BYTES
7:      mov     al, [di]
        shr     al, 4
        call    put_digit
        mov     al, [di]
        call    put_digit
        inc     di
        loop    7b
        mov     al, '\n'
        jmp     put

put_digit:
        and     al, 0x0F
        cmp     al, 10
        sbb     al, 0x69
        das
put:
        pusha
        mov     dx, COM1 + 5
        mov     cx, 1000
8:      in      al, dx
        test    al, 0x20
        loopz   8b
        popa
        mov     dx, COM1
        out     dx, al
        ret

# Wait for the next interrupt of the timer, or power off if the button was pressed.
sleep:
        pusha
        mov     dx, PM1_STATUS
        in      ax, dx
        test    ah, POWER_BUTTON >> 8
        jz      9f
        mov     al, '!'
        call    put
        mov     al, '\n'
        call    put
        mov     dx, PM1_CONTROL
        mov     ax, SLEEP_S5
        out     dx, ax
9:      sti
        hlt
        popa
        ret

# Return in EAX the boot that wrote sector CX, or 0.
read_writer:
        mov     ah, 0x42
        mov     bx, READ_BUFFER
        call    transfer
        mov     eax, [bx]
        ret

# Read (AH = 0x42) or write (AH = 0x43) sector CX at address BX, and repeat that until it succeeds.
retry:
        call    sleep
transfer:
        pusha
        push    ds                      # This is the disk address packet, from its end. DS is 0.
        push    ds
        push    ds
        push    cx
        push    ds
        push    bx
        mov     si, 1
        cmp     ah, 0x42
        jne     0f
        mov     si, READ_SECTORS
0:      push    si
        push    16
        mov     si, sp
        mov     dl, [di + drive]
        or      dl, 0x80
        int     0x13
        lea     sp, [si + 16]
        popa
        jc      retry
        ret

        .org    510
        .word   0xAA55
